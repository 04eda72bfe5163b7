"""The `tokenize` commands use `tokenizer.json` as written."""

import json

import numpy as np
import pytest
from mismatched_tokenizer import TEXTS, encode, write_tokenizer
from tokenizers import Tokenizer, normalizers

from mlscale.core.runs.opening import open_run
from mlscale.tokenize.encoding import events
from mlscale.tokenize.encoding import run as encoding
from mlscale.tokenize.encoding.config import EncodeConfig
from mlscale.tokenize.encoding.worker import encode_shards
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.saving import serialize_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary


@pytest.mark.parametrize(
    ("name", "split_digits", "num_notes"),
    [("", True, 1), ("", False, 0), ("tokenizer.json", True, 0)],
)
def test_load_tokenizer_uses_tokenizer_json_as_written(name, split_digits, num_notes, tmp_path):
    oracle, notes = write_tokenizer(tmp_path, split_digits=split_digits), []
    tokenizer = load_tokenizer(tmp_path / name, note=notes.append)
    ids = [encoded.ids_T.tolist() for encoded in tokenizer.encode_batch(TEXTS)]
    assert ids == encode(oracle, add_special_tokens=False)
    assert len(notes) == num_notes


@pytest.mark.parametrize("edit", ["add_token", "lowercase"])
def test_load_tokenizer_applies_edits_to_mlscale_tokenizer_json(edit, tmp_path):
    vocabulary = Vocabulary(model="bpe", pieces=(*SPECIAL_TOKENS, "a", "b"))
    for name, content in serialize_tokenizer(
        TokenizerVariant(model="bpe", spaces="prime"), vocabulary
    ).items():
        (tmp_path / name).write_text(content, encoding="utf-8")
    assert load_tokenizer(tmp_path).facts
    edited = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    if edit == "add_token":
        edited.add_tokens(["ab"])
    else:
        edited.normalizer = normalizers.Lowercase()
    edited.save(str(tmp_path / "tokenizer.json"))
    tokenizer = load_tokenizer(tmp_path)
    assert tokenizer.encode("Aab").ids == edited.encode("Aab", add_special_tokens=False).ids
    assert (tokenizer.spaces, tokenizer.facts["model"]) == ("prime", "bpe")


@pytest.mark.parametrize("is_finished", [False, True])
def test_encode_does_not_reuse_auto_tokenizer_ids(is_finished, tmp_path, monkeypatch):
    oracle = write_tokenizer(tmp_path / "tokenizer")
    (tmp_path / "text.txt").write_text(TEXTS[1])
    config = EncodeConfig(corpus=(str(tmp_path / "text.txt"),), tokenizer=tmp_path / "tokenizer")

    def run_encode():
        run = open_run("tokenize.encode", config, out=tmp_path / "run")
        run.finish(encoding.run(config, run))
        return run.notes

    # Earlier versions had a plan without the suffix, and gave workers AutoTokenizer's backend.
    write_tokenizer(tmp_path / "auto", split_digits=False)
    with monkeypatch.context() as patch:
        patch.setattr(encoding.CorpusEncodingRun, "_reads_tokenizer_json", lambda _: False)
        patch.setattr(
            events,
            "encode_shards",
            lambda *arguments: encode_shards(*arguments[:2], load_tokenizer(tmp_path / "auto")),
        )
        if not is_finished:
            patch.setattr(encoding.CorpusEncodingRun, "write", lambda *_: None)
        run_encode()
    assert any("encoding again" in note for note in run_encode())
    ids = np.fromfile(tmp_path / "run" / "ids.bin", "<u2").tolist()
    assert ids == encode(oracle, add_special_tokens=False)[1]
    assert json.loads((tmp_path / "run" / "ids.json").read_text())["num_tokens"] == len(ids)
    assert not any("encoding again" in note for note in run_encode())
