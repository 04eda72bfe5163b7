"""Every layout in layouts.tsv is read as intended, or gets a warning or an error that says why."""

import pytest
from layouts import describe_reading, read_layouts, read_table, write_table

LAYOUTS = read_layouts()
RELEASES = ("0.2.0", "0.3.0")

each_layout = pytest.mark.parametrize(
    "layout", LAYOUTS, ids=[f"{layout['dataset']}-{layout['use']}" for layout in LAYOUTS]
)


def get_columns(reading):
    groups = (group.partition("=")[2] for group in reading.split())
    return {name for group in groups for name in group.split(",")}


def test_table_has_fifty_public_layouts():
    assert len({layout["columns"] for layout in LAYOUTS if layout["dataset"][0] != "("}) >= 50


@each_layout
def test_layout_is_read_as_intended_or_reported(layout, tmp_path):
    reading, notes = read_table(write_table(layout, tmp_path), layout["use"])
    assert describe_reading(reading, notes) == layout["today"]
    warnings = [note for note in notes if note.startswith("WARNING: ")]
    if reading != layout["intended"] or warnings:
        assert "-column" in " ".join(notes if reading == "error" else warnings)

    released = {layout[release] for release in RELEASES} - {"error"}
    if released == {layout["intended"]}:
        assert reading == layout["intended"]
    if reading == "error":
        assert layout["intended"] not in released
    if len(released) > 1 and reading != layout["intended"]:
        assert warnings


@each_layout
def test_layout_warns_where_releases_read_different_texts(layout):
    texts = {layout[release].split()[0] for release in RELEASES} - {"error"}
    reads_both = set().union(*map(get_columns, texts)) <= get_columns(layout["today"].split()[0])
    assert len(texts) < 2 or reads_both or layout["today"].endswith("(warning)")
