"""Tests that docs/cli.md matches the `--help` output."""

from pathlib import Path

from mlscale.cli.reference import reference

PAGE = Path(__file__).parents[2] / "docs" / "cli.md"


def test_cli_reference_is_up_to_date() -> None:
    assert PAGE.read_text(encoding="utf-8") == reference(), (
        "run: python -m mlscale.cli.reference > docs/cli.md"
    )


def test_cli_reference_has_section_per_command() -> None:
    text = reference()
    for path in ("mlscale", "mlscale doctor", "mlscale atari eval", "mlscale runs resume"):
        assert f"\n## {path}\n\n```\nUsage: {path} " in text
    assert max(map(len, "".join(text.split("```")[1::2]).splitlines())) <= 80
    finetune = text.split("## mlscale pretrain finetune")[1].split("\n## ")[0]
    assert "| `weight_decay` | `0.1` | AdamW" in finetune
    assert "| `epochs` |" not in finetune
