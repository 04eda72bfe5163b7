"""Tests that the command reference matches the `--help` output."""

import re
from pathlib import Path

from mlscale.cli.reference import build_pages, main, reference

DOCS = Path(__file__).parents[2] / "docs"


def read_pages(directory: Path) -> dict[Path, str]:
    pages = [directory / "cli.md", *directory.glob("cli/*")]
    return {page.relative_to(directory): page.read_text(encoding="utf-8") for page in pages}


def test_cli_reference_is_up_to_date(tmp_path) -> None:
    main([str(tmp_path)])
    assert read_pages(DOCS) == read_pages(tmp_path), "run: python -m mlscale.cli.reference docs"


def test_cli_reference_prints_single_page_without_directory(capsys) -> None:
    main([])
    assert capsys.readouterr().out == reference()


def test_cli_reference_describes_common_options_once() -> None:
    pages = build_pages()
    for flag in ("--overwrite", "--require", "--debug"):
        assert [name for name, text in pages.items() if f"\n  {flag} " in text] == ["cli.md"]
        assert f"`{flag}`" in pages["cli/quant.md"]
    # A command keeps the options whose descriptions differ.
    assert "the run keeps its own seed" in pages["cli/runs.md"]
    assert "\n  --preset " in pages["cli/walk.md"]


def test_cli_reference_has_section_per_command() -> None:
    text = reference()
    for path in ("mlscale", "mlscale doctor", "mlscale atari eval", "mlscale runs resume"):
        assert f"\n## {path}\n\n```\nUsage: {path} " in text
    assert max(map(len, "".join(text.split("```")[1::2]).splitlines())) <= 80
    finetune = text.split("## mlscale pretrain finetune")[1].split("\n## ")[0]
    assert "| `weight_decay` | `0.1` | AdamW" in finetune
    assert "| `epochs` |" not in finetune


def test_help_starts_with_examples_and_required_flags() -> None:
    pages = [page for page in reference().split("```")[1::2] if "Common options:" in page]
    assert len(pages) > 40
    for page in pages:
        titles = re.findall(r"^([A-Z].*):$", page, re.MULTILINE)
        assert titles[0] in ("Example", "Examples"), page
        options = page.partition(f"\n{titles[1]}:")[2].split("\n  --")[1:]
        is_required = ["[required]" in option for option in options]
        assert is_required == sorted(is_required, reverse=True), page
    (train,) = (page for page in pages if "Usage: mlscale decentral train" in page)
    flags = ["--task", "--graph", "--gpus", "--lr", "--sync-dtype", "--elastic", "--out"]
    assert flags == sorted(flags, key=lambda flag: train.index(f"\n  {flag} "))
