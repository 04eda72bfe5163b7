"""A Markdown extension for the syntax of GitHub and of docstrings that Python-Markdown lacks."""

import re
from html import escape
from xml.etree.ElementTree import Element, SubElement

from markdown import Extension, Markdown
from markdown.blockprocessors import BlockProcessor
from markdown.postprocessors import Postprocessor
from markdown.util import AtomicString

TABLE_CELL = re.compile(r"<td\b.*?</td>")


class DoctestProcessor(BlockProcessor):
    """Renders a doctest as code. Markdown would read its prompts as nested quotations."""

    def test(self, parent: Element, block: str) -> bool:
        """Return whether a paragraph is a doctest."""
        return block.startswith(">>> ")

    def run(self, parent: Element, blocks: list[str]) -> None:
        """Move the first paragraph into a code element."""
        code = SubElement(SubElement(parent, "pre"), "code")
        code.text = AtomicString(escape(blocks.pop(0), quote=False))


class PipeProcessor(Postprocessor):
    """Unescapes the pipes in table cells, as GitHub does even inside code spans."""

    def run(self, text: str) -> str:
        """Return a page's HTML without the backslashes before those pipes."""
        return TABLE_CELL.sub(lambda cell: cell[0].replace(r"\|", "|"), text)


class SiteExtension(Extension):
    """Adds both processors."""

    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        """Detect doctests before any other block, and unescape pipes in the finished HTML."""
        md.parser.blockprocessors.register(DoctestProcessor(md.parser), "doctest", priority=200)
        md.postprocessors.register(PipeProcessor(md), "pipes", priority=0)
