"""Tests that the links and command lines in the documentation are valid."""

import functools
import re
import shlex
from pathlib import Path

import pytest
import typer
from public_names import list_public_names

from mlscale.cli.main import app

ROOT = Path(__file__).parents[2]
PAGES = sorted(
    page
    for pattern in ("*.md", "docs/**/*.md", "benchmarks/*.md")
    for page in ROOT.glob(pattern)
    if "cli" not in (page.stem, page.parent.name)  # the generated command reference
)
MAX_PAGE_WORDS = {"README.md": 1_000, "docs/guides/*.md": 1_000, "docs/reference/*.md": 2_500}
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


def test_contents_list_every_page_by_its_title():
    docs = ROOT / "docs"
    contents = (docs / "README.md").read_text(encoding="utf-8")
    missing = []
    for page in sorted([*docs.glob("guides/*.md"), *docs.glob("reference/*.md")]):
        title = page.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
        link = f"[{title}]({page.relative_to(docs).as_posix()})"
        if link not in contents:
            missing.append(link)
    assert not missing


def test_site_navigation_lists_every_page():
    """The site's strict build does not check the navigation."""
    navigation = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("\nnav:")[2]
    listed = {ROOT / name for name in re.findall(r"\S+\.md$", navigation, re.MULTILINE)}
    assert set(ROOT.glob("docs/**/*.md")) <= listed
    assert all(page.is_file() for page in listed)
    assert not re.findall(r".*: docs/(?:guides|reference)/.*", navigation), "use the page's title"


def test_python_signatures_cover_every_public_name():
    signatures = (ROOT / "docs/reference/api.md").read_text(encoding="utf-8")
    assert sorted(re.findall(r"^::: (\S+)", signatures, re.MULTILINE)) == sorted(
        list_public_names()
    )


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


def list_example_commands(page):
    """Return the arguments of each mlscale command in code blocks, or inline in the README."""
    code = "\n".join(CODE_BLOCK.findall(page.read_text(encoding="utf-8"))).replace("\\\n", " ")
    lines = re.findall(r"(?:^ *(?:\$ |\w+=\S+ )?|-m |&& )mlscale (.*)", code, re.MULTILINE)
    if page.name == "README.md":
        lines += re.findall(r"`mlscale (\w+ \w+ --[^`]*)`", page.read_text(encoding="utf-8"))
    commands = [shlex.split(re.split(r" [>|&]", line)[0], comments=True) for line in lines]
    return [[word for word in command if word != "OPTIONS"] for command in commands]


@for_each_page
def test_example_commands_resolve_to_valid_configs(page, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    calls = []
    for name in ("run_and_print", "_print_stored_run"):
        monkeypatch.setattr(f"mlscale.cli.execute.{name}", lambda *args, **_: calls.append(args))
    monkeypatch.setattr("mlscale.commands.resolution.read_config_file", lambda *_, **__: {})
    commands = list_example_commands(page)
    for arguments in commands:
        typer.main.get_command(app).main(arguments, standalone_mode=False)
    assert len(calls) == len(commands)


@pytest.mark.parametrize(("pattern", "max_words"), MAX_PAGE_WORDS.items())
def test_pages_are_within_their_word_limit(pattern, max_words):
    """Count words as `wc -w` does, including tables and code."""
    pages = ROOT.glob(pattern)
    counts = {page.name: len(page.read_text(encoding="utf-8").split()) for page in pages}
    assert counts
    assert {name: count for name, count in counts.items() if count > max_words} == {}
