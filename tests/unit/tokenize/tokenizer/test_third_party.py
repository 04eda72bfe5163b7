"""Tests that current and legacy Transformers directories give Transformers' token IDs."""

import json
from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.tokenize.tokenizer.loading import load_tokenizer

LINES = ["The THE thed [MASK] caf\u00e9", "the  thed", ""]
WORDPIECE = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "the", "##d", "cafe"]
BYTE_PAIRS = {char: n for n, char in enumerate(["<s>", "t", "h", "e", "\u0120", "d", "th", "the"])}
BERT = {"vocab.txt": "\n".join(WORDPIECE)}
GPT2 = {"vocab.json": json.dumps(BYTE_PAIRS), "merges.txt": "#version: 0.2\nt h\nth e\n"}
CASED = {"tokenizer_config.json": '{"do_lower_case": false}'}


def write_files(directory: Path, files: dict[str, str]) -> Path:
    directory.mkdir(exist_ok=True)
    for name, content in files.items():
        (directory / name).write_text(content, encoding="utf-8")
    return directory


@pytest.mark.parametrize(
    ("files", "kind", "marker"),
    [
        (BERT | {"config.json": '{"model_type": "bert"}'}, "wordpiece", "##"),
        (BERT | {"config.json": '{"model_type": "distilbert"}'} | CASED, "wordpiece", "##"),
        (GPT2 | {"config.json": '{"model_type": "gpt2"}'}, "bpe", ""),
    ],
    ids=["lower case", "cased", "byte pairs"],
)
def test_legacy_tokenizer_directory_ids_match_transformers(
    files: dict[str, str], kind: str, marker: str, tmp_path: Path
) -> None:
    from transformers import AutoTokenizer

    tokenizer = load_tokenizer(write_files(tmp_path, files))
    reference = AutoTokenizer.from_pretrained(tmp_path)
    expected = [reference.encode(line, add_special_tokens=False) for line in LINES]
    assert [encoded.ids_T.tolist() for encoded in tokenizer.encode_batch(LINES)] == expected
    assert (tokenizer.name, tokenizer.kind, tokenizer.marker) == (tmp_path.name, kind, marker)
    reference.save_pretrained(tmp_path)  # writes a tokenizer.json, which takes precedence
    assert [
        encoded.ids_T.tolist() for encoded in load_tokenizer(tmp_path).encode_batch(LINES)
    ] == expected


def test_legacy_directory_without_config_is_detected_by_file_names(tmp_path: Path) -> None:
    lower = load_tokenizer(write_files(tmp_path / "lower", BERT))
    assert lower.encode("The thed [MASK]").ids_T.tolist() == [5, 5, 6, 4]
    upper = load_tokenizer(write_files(tmp_path / "upper", {"vocab.txt": "[UNK]\nthe\nThe"}))
    assert upper.encode("The the").ids_T.tolist() == [2, 1]
    assert load_tokenizer(write_files(tmp_path / "bpe", GPT2)).encode("the").ids_T.tolist() == [7]
    assert load_tokenizer(tmp_path / "bpe" / "vocab.json").name == "bpe"


def test_load_tokenizer_never_runs_custom_code(tmp_path: Path) -> None:
    config = {"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}
    settings = {"auto_map": {"AutoTokenizer": ["own.Own", None]}, "tokenizer_class": "Own"}
    ran = tmp_path / "ran"
    files = {
        "config.json": json.dumps(config),
        "tokenizer_config.json": json.dumps(settings),
        "own.py": f"open({str(ran)!r}, 'w')",
    }
    directory = write_files(tmp_path / "own", files)
    with pytest.raises(UserError, match=r"has no tokenizer\.json"):
        load_tokenizer(directory)
    write_files(directory, BERT)
    assert load_tokenizer(directory).encode("The").ids_T.tolist() == [5]
    assert not ran.exists()


@pytest.mark.parametrize(
    "vocab",
    [{"b": 1, "a": 0, "c": 2}, {"a": 0, "c": 7, "b": 3}, {"a": 0, "b": 0, "c": 2}],
    ids=["contiguous", "gaps", "shared ID"],
)
@pytest.mark.parametrize("added", [[], ["b"], ["NEW"]])
def test_vocabulary_matches_backend_in_id_order(vocab, added, tmp_path: Path) -> None:
    from tokenizers import Tokenizer, models, normalizers

    backend = Tokenizer(models.WordLevel(vocab, unk_token="c"))
    backend.normalizer = normalizers.Lowercase()
    backend.add_tokens(added)
    settings = json.loads(backend.to_str())
    settings["model"]["vocab"] = vocab  # serialization keeps only one token per ID
    tokenizer = load_tokenizer(write_files(tmp_path, {"tokenizer.json": json.dumps(settings)}))
    assert tokenizer.vocabulary == tokenizer.backend.get_vocab()
    assert list(tokenizer.vocabulary.values()) == sorted(tokenizer.vocabulary.values())
