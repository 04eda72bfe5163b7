"""Tests of the readers for each gold segmentation format."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import pytest
from platforms import native, shell_quotes

from mlscale.core.errors import UserError
from mlscale.core.system.encodings import use_encoding
from mlscale.tokenize.gold.registry import detect_gold_format, load_gold_set

if TYPE_CHECKING:
    from pathlib import Path

Segmentations = list[tuple[tuple[str, ...], str]]

FORMAT_SAMPLES: dict[str, tuple[str, str, Segmentations]] = {
    "ladec": (
        "compounds.csv",
        "id,c1,c2,stim,rating\n1,sun,flower,sunflower,5\n2,base,line,baseline,4\n"
        "3,tea,m,team,1\n4,te,am,team,1\n5,day,light,daylights,3\n",
        [(("sun", "flower"), ""), (("base", "line"), "")],
    ),
    "morphscore": (
        "english.csv",
        ",full_word,pt1,rest\n0,lighted,light,ed\n1,yes,yes,\n2,oxen,ox,en\n",
        [(("light", "ed"), ""), (("ox", "en"), "")],
    ),
    "morphynet": (
        "eng.derivational.tsv",
        "kind\tunkind\tJ\tJ\tun\tprefix\nkind\tkindness\tJ\tN\tness\tsuffix\n"
        "route\trouter\tN\tN\ter\tsuffix\nGlück\tUnglück\tN\tN\tun\tprefix\n"
        "go\twent\tV\tV\ted\tsuffix\n",
        [
            (("un", "kind"), "prefix"),
            (("kind", "ness"), "suffix"),
            (("rout", "er"), "suffix"),
            (("Un", "glück"), "prefix"),
        ],
    ),
    "dagobert": (
        "sentences.txt",
        "aww|||unbearish|||bear|||so|||so ___|||\naww|||rebake|||bake||||||we ___ it||| it\n"
        "ask|||rebake|||bake||||||they ___|||\n",
        [(("un", "bear", "ish"), ""), (("re", "bake"), "prefix")],
    ),
    "unimorph": (
        "eng.segmentations",
        "eat\teating\tV|V.PTCP;PRS\teat|ing\neat\tate\tV;PST\t-\n",
        [(("eat", "ing"), "")],
    ),
    "morpholex": (
        "0-1-1.csv",
        "Word,Nmorph,PRS_signature,MorphoLexSegm\nkindly,2,0-1-1,{(kind)}>ly>\n"
        "kind,1,0-1-0,{(kind)}\nacidity,2,0-1-1,{(acid)}>ity>\nable,2,0-1-1,{(abl)}>able>\n"
        "rebind,2,1-1-0,<re<(bind)\n",
        [(("kind", "ly"), "suffix"), (("acid", "ity"), "suffix"), (("re", "bind"), "prefix")],
    ),
}


@pytest.mark.parametrize("format_name", FORMAT_SAMPLES)
def test_gold_reader_detects_and_parses_each_format(format_name: str, tmp_path: Path) -> None:
    name, text, expected = FORMAT_SAMPLES[format_name]
    path = tmp_path / name
    path.write_text(text, encoding="utf-8")
    gold = load_gold_set(f"{format_name}:{path}")
    assert gold.name == format_name
    assert [(word.parts, word.affix) for word in gold.words] == expected
    assert all("".join(word.parts) == word.word for word in gold.words)
    assert detect_gold_format(path) == format_name
    assert load_gold_set(str(path)) == gold


@pytest.mark.parametrize(
    "text",
    [
        "word,parts\nunhappily,un|happi|ly\nreaders,read|er|s\n",
        "parts,word\nun|happi|ly,unhappily\nread|er|s,readers\n",
        "Words in parts, export of May\n\nword,parts\nunhappily,un|happi|ly\nreaders,read|er|s\n",
        '{"parts": "un|happi|ly", "word": "unhappily"}\n{"parts": "read|er|s", "word": "readers"}',
    ],
    ids=["header", "reversed", "title", "JSON lines, reversed"],
)
def test_custom_gold_file_may_have_header(text: str, tmp_path: Path) -> None:
    path = tmp_path / "words"
    path.write_text(text)
    gold = load_gold_set(str(path))
    assert [word.parts for word in gold.words] == [("un", "happi", "ly"), ("read", "er", "s")]
    assert not gold.notes


def test_gold_reader_skips_non_concatenating_entries_with_note(tmp_path: Path) -> None:
    path = tmp_path / "eng.word.dev.tsv"
    path.write_text(
        "strides\tstride @@s\t100\nvarying\tvary @@ing\t100\nvary\tvary\t000\n"
        "epiphanies\tepiphany @@s\t100\n",
        encoding="utf-8",
    )
    gold = load_gold_set(str(path))
    assert [word.parts for word in gold.words] == [("stride", "s"), ("vary", "ing")]
    (note,) = gold.notes
    assert note.startswith("unimorph: skipped 2 entries")


def test_morpholex_workbook_is_read_from_all_sheets(tmp_path: Path) -> None:
    openpyxl = pytest.importorskip("openpyxl")
    book = openpyxl.Workbook()
    book.active.append(["Presentation of the sheets"])
    for title, rows in {
        "0-1-1": [["kindly", 2, "0-1-1", "{(kind)}>ly>"]],
        "1-1-0": [["rebind", 2, "1-1-0", "<re<(bind)"], ["bind", 1, "0-1-0", "(bind)"]],
    }.items():
        sheet = book.create_sheet(title)
        for row in (["Word", "Nmorph", "PRS_signature", "MorphoLexSegm"], *rows):
            sheet.append(row)
    book.save(tmp_path / "MorphoLEX_en.xlsx")
    gold = load_gold_set(str(tmp_path / "MorphoLEX_en.xlsx"))
    assert [word.parts for word in gold.words] == [("kind", "ly"), ("re", "bind")]


def test_morpholex_workbook_requires_excel_extra(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "openpyxl", None)
    (tmp_path / "x.xlsx").touch()
    with pytest.raises(UserError) as caught:
        load_gold_set(f"morpholex:{tmp_path / 'x.xlsx'}")
    assert caught.value.hint == shell_quotes("pip install 'mlscale[excel]'")


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("ladec:FILE", "FILE has no column 'c1', which LADEC requires"),
        ("morphynet:FILE", "FILE, line 1: expected at least 6 fields for MorphyNet, got 2"),
        ("dagobert:FILE", "FILE, line 1: expected at least 3 fields for DagoBERT, got 1"),
        ("ladec", "--gold ladec requires a file"),
        ("hunspel", "unknown gold set 'hunspel'"),
        ("FILE.tsv", "not found: FILE.tsv"),
        ("ladec:FILE.csv", "not found: FILE.csv"),
        ("FILE", "no valid morpheme segmentations in FILE"),
    ],
)
def test_load_gold_set_rejects_wrong_format_or_missing_file(
    spec: str, message: str, tmp_path: Path
) -> None:
    path = tmp_path / "words"
    path.write_text("word;parts\nlight;li\n", encoding="utf-8")
    if spec == "FILE":
        path.write_text("light\tlight\n", encoding="utf-8")
    with pytest.raises(UserError) as caught:
        load_gold_set(spec.replace("FILE", str(path)))
    assert native(message.replace("FILE", str(path))) in native(caught.value.message)
    assert caught.value.hint


def test_morphscore_reader_supports_prefix_stem_suffix_columns(tmp_path: Path) -> None:
    path = tmp_path / "english_data.csv"
    path.write_text(
        "wordform,lemma,stem,preceding_part,following_part,pos\nwalking,walk,walk,,ing,VERB\n"
        "unhappy,happy,happy,un,,ADJ\nunfairly,fair,fair,un,ly,ADV\nran,run,run,,,VERB\n"
    )
    gold = load_gold_set(str(path))
    assert [(word.parts, word.affix) for word in gold.words] == [
        (("walk", "ing"), "suffix"),
        (("un", "happy"), "prefix"),
        (("un", "fair", "ly"), ""),
    ]


@pytest.mark.parametrize(
    "content",
    [
        '"Größe"\t"Größ|e"\n"lighted"\t"light|ed"\n'.encode(),
        "Größe;Größ|e\r\nlighted;light|ed\r\n\r\n".encode("utf-8-sig"),
        "Größe\tGröß|e\nlighted\tlight|ed\n".encode("utf-16"),
        "Größe\tGröß|e\nlighted\tlight|ed\n".encode("cp1252"),
    ],
    ids=["quotes", "semicolons and BOM", "UTF-16", "Windows-1252"],
)
def test_gold_reader_accepts_spreadsheet_encodings_and_delimiters(
    content: bytes, tmp_path: Path
) -> None:
    path = tmp_path / "words.tsv"
    path.write_bytes(content)
    with use_encoding("cp1252"):
        gold = load_gold_set(str(path))
    assert [word.parts for word in gold.words] == [("Größ", "e"), ("light", "ed")]
    assert any("cp1252" in note for note in gold.notes) == (b"\xf6" in content[:4])
