"""Tests that the links and command lines in the documentation are valid."""

import functools
import re
from pathlib import Path

import pytest
import typer

from mlscale.cli.main import app

ROOT = Path(__file__).parents[2]
PAGES = sorted(
    page
    for pattern in ("*.md", "docs/**/*.md", "benchmarks/*.md")
    for page in ROOT.glob(pattern)
    if page.name != "cli.md"
)
CODE_BLOCK = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)
COMMAND_LINE = re.compile(r"\bmlscale ([a-z]+) ([a-z]+)\b([^`\n#|&]*)")

for_each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)


@functools.cache
def list_anchors(page):
    """Return the anchors that GitHub generates for the headings of a page."""
    text = CODE_BLOCK.sub("", page.read_text(encoding="utf-8"))
    headings = re.findall(r"^#+ (.*)", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@functools.cache
def get_command_groups():
    return typer.main.get_command(app).commands


@for_each_page
def test_relative_links_resolve(page):
    text = CODE_BLOCK.sub("", page.read_text(encoding="utf-8"))
    broken = []
    for link in re.findall(r'(?:\]\(|<img src=")(?!https?:)([^)"\s]+)', text):
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        if not target.exists() or (anchor and anchor not in list_anchors(target)):
            broken.append(link)
    assert not broken


@for_each_page
def test_command_lines_use_flags_shown_in_help(page):
    text = page.read_text(encoding="utf-8").replace("\\\n", " ")
    invalid = []
    for group, name, arguments in COMMAND_LINE.findall(text):
        commands = getattr(get_command_groups().get(group), "commands", None)
        flags = re.findall(r"(?<!\S)--[\w.-]*\w", arguments)
        if commands is None or not flags:
            continue
        params = commands[name].params
        if (group, name) == ("atari", "train"):  # With plural flags, this runs `atari study`.
            params = [*params, *commands["study"].params]
        shown = {flag for param in params for flag in (param.opts[0], *param.secondary_opts[:1])}
        invalid += [f"{group} {name} {flag}" for flag in flags if flag not in {*shown, "--help"}]
    assert not invalid
