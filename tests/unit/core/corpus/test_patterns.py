"""Tests of corpus patterns such as `src/**/*.py`."""

import glob
from pathlib import Path

import pytest

from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.errors import UserError
from mlscale.core.inputs.fingerprints import compute_fingerprint, describe_change
from mlscale.core.inputs.patterns import expand_pattern
from mlscale.core.system.encodings import use_encoding


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_files(files):
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(content)


@pytest.mark.parametrize(
    "pattern", ["*.py", "**/*.py", "a/**", "*/b/?.py", "**/b/**/*", "**/**/[xy].*", "**/.*.py"]
)
def test_expand_pattern_matches_glob(pattern):
    names = ["x.py", "a/y.py", "a/b/z.py", "a/b/c/x.c", "a/.h.py", ".git/x.py", "b/long.py"]
    write_files(dict.fromkeys(names, b"x"))
    matches = expand_pattern(Path(pattern))
    expected = set(map(Path, glob.glob(pattern, recursive=True)))  # noqa: PTH207 - the oracle
    assert {matches.root / name for name in matches.files} == set(filter(Path.is_file, expected))


def test_open_corpus_reads_sources_of_a_pattern_and_names_the_rest():
    read = {
        "repo[1]/latin.py": b"# caf\xe9\n",
        "repo[1]/table.py": b"ROWS = [\n" + b'    {"text": "a"},\n' * 9 + b"]\n",
        "repo[1]/test/a.py": b"\xef\xbb\xbfa = 1\r\n",
    }
    skipped = {
        "repo[1]/__init__.py": b"",
        "repo[1]/binary.py": b"\0\1\2",
        "repo[1]/japanese.py": "# あ、\n".encode("shift_jis"),
        "repo[1]/.git/hook.py": b"x",
        "repo[1]/env/pyvenv.cfg": b"x",
        "repo[1]/env/lib/b.py": b"x",
        "repo[1]/web/node_modules/c.py": b"x",
    }
    write_files(read | skipped)
    with pytest.raises(UserError, match=r"japanese\.py, line 1: invalid UTF-8"):
        open_corpus(["repo[1]/**/*.py"])
    with use_encoding("cp1252"):
        corpus = open_corpus(["repo[1]/**/*.py"])
        texts = [text for text, _ in corpus.iter_texts()]
    assert corpus.paths == tuple(map(Path, read))
    assert texts == ["# caf\xe9\n", read["repo[1]/table.py"].decode(), "a = 1\r\n"]
    for name in ("__init__.py", "binary.py", "japanese.py", ".git", "env", "web/node_modules"):
        assert name in " ".join(corpus.notes)
    assert open_corpus(["repo[1]/env/**/*.py"]).paths == (Path("repo[1]/env/lib/b.py"),)


def test_open_corpus_reads_json_lines_with_a_language_code_as_suffix():
    write_files({"train.cs": b'{"text": "ahoj"}\n' * 2})
    assert list(open_corpus(["*.cs"]).iter_texts()) == [("ahoj", True)] * 2


def test_open_corpus_rejects_pattern_without_matches():
    write_files({"src/lib/a.py": b"x"})
    with pytest.raises(UserError, match=r"src/\*\.py"):
        open_corpus(["src/*.py"])


def test_open_corpus_suggests_pattern_for_a_directory_of_sources():
    write_files({"src/a.rs": b"x", "src/b.rs": b"x", "src/c.py": b"x"})
    with pytest.raises(UserError) as raised:
        open_corpus(["src"])
    assert "src/**/*.rs" in raised.value.hint
    write_files({"src/README.md": b"x"})
    assert "src/**/*.rs" in open_corpus(["src"]).notes[0]


def test_compute_fingerprint_of_a_pattern_covers_only_its_matches():
    write_files({"src/a.py": b"x"})
    pattern = Path("src/**/*.py")
    before = compute_fingerprint(pattern)
    write_files({"src/notes.txt": b"x"})
    assert describe_change(before, compute_fingerprint(Path(before.name))) is None
    write_files({"src/new/b.py": b"x"})
    assert describe_change(before, compute_fingerprint(pattern)) == "src/new/b.py was added"
