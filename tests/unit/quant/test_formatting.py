"""Tests for formatting names in messages."""

from mlscale.quant.formatting import format_name_list, sanitize_for_display


def test_format_name_list_abbreviates_long_lists() -> None:
    assert format_name_list(["a", "b"]) == "a, b"
    assert format_name_list(str(index) for index in range(10_000)) == "0, 1, 2, 3, 4 and 9,995 more"


def test_sanitize_for_display_escapes_control_characters_and_truncates() -> None:
    assert sanitize_for_display("a\x1b[2J\nb") == "a\\x1b[2J\\nb"
    assert len(sanitize_for_display("a" * 1000)) == 120
