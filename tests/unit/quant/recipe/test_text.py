"""Tests for tokenizing the recipe corpus and sampling sequences from it."""

import dataclasses
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.core.inputs.decisions import reuse_decisions
from mlscale.core.runs.manifest import RUN_MANIFEST_FILE, RunManifest, write_manifest
from mlscale.core.runs.migration.trained_copies import keep_trained_copies
from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.text import TokenizedCorpus, load_tokens, read_tokens, write_tokens


def make_counting_corpus(num_tokens: int) -> TokenizedCorpus:
    return TokenizedCorpus(np.arange(num_tokens), np.arange(num_tokens))


def test_sample_batch_returns_contiguous_spans_determined_by_seed_and_step() -> None:
    tokens = make_counting_corpus(100)
    batch = tokens.sample_batch(3, seed=1, batch_size=5, seq_len=7)
    assert batch.shape == (5, 8)
    assert (np.diff(batch, axis=1) == 1).all()
    assert (batch == tokens.sample_batch(3, seed=1, batch_size=5, seq_len=7)).all()
    assert (batch != tokens.sample_batch(4, seed=1, batch_size=5, seq_len=7)).any()
    assert (batch != tokens.sample_batch(3, seed=2, batch_size=5, seq_len=7)).any()


def test_sample_batch_covers_first_and_last_token() -> None:
    tokens = make_counting_corpus(10)
    batches = np.concatenate(
        [tokens.sample_batch(step, seed=0, batch_size=4, seq_len=7) for step in range(20)]
    )
    assert (batches.min(), batches.max()) == (0, 9)


@settings(deadline=None)
@given(num_tokens=st.integers(6, 200), seq_len=st.integers(1, 5), max_windows=st.integers(1, 50))
def test_validation_windows_do_not_repeat_targets(
    num_tokens: int, seq_len: int, max_windows: int
) -> None:
    windows = make_counting_corpus(num_tokens).get_validation_windows(max_windows, seq_len)
    predicted = windows[:, 1:].ravel()
    assert len(set(predicted.tolist())) == len(predicted)
    assert len(windows) == min(max_windows, (num_tokens - 1) // seq_len)
    assert (np.diff(windows, axis=1) == 1).all()


def test_load_tokens_splits_bytes_in_order(config: RecipeConfig, text_dir: Path) -> None:
    tokens, vocab_size, source = load_tokens(config)
    text = (text_dir / "a.txt").read_bytes()
    assert vocab_size == 256
    assert bytes(tokens.train.tolist()) + bytes(tokens.validation.tolist()) == text
    assert text_dir.as_posix() in source.origin


def test_tokenized_corpus_round_trips_through_disk(tmp_path: Path, tokens: TokenizedCorpus) -> None:
    write_tokens(tmp_path / "a" / "b", tokens)
    reloaded = read_tokens(tmp_path / "a" / "b")
    assert reloaded.train.dtype == tokens.train.dtype
    assert (reloaded.train == tokens.train).all()
    assert (reloaded.validation == tokens.validation).all()


def make_tokenizer(directory: Path) -> None:
    from tokenizers import Tokenizer
    from tokenizers.models import WordLevel
    from tokenizers.pre_tokenizers import Whitespace

    words = ["[UNK]", "line", "says", "that", "times", "is", *map(str, range(30))]
    tokenizer = Tokenizer(WordLevel({word: k for k, word in enumerate(words)}, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = Whitespace()
    directory.mkdir()
    tokenizer.save(str(directory / "tokenizer.json"))


def test_load_tokens_uses_custom_tokenizer_ids(config: RecipeConfig, tmp_path: Path) -> None:
    make_tokenizer(tmp_path / "words")
    custom = dataclasses.replace(config, tokenizer=tmp_path / "words")
    tokens, vocab_size, _ = load_tokens(custom)
    assert vocab_size == 36
    # "line 0 says that 0 times 0 is 0"
    assert tokens.train[:9].tolist() == [1, 6, 2, 3, 6, 4, 6, 5, 6]
    larger = dataclasses.replace(custom, vocabulary=40)
    assert load_tokens(larger)[1] == 40
    with pytest.raises(UserError, match=r"words has 36 tokens, but vocabulary is 20"):
        load_tokens(dataclasses.replace(custom, vocabulary=20))


def test_load_tokens_downloads_hub_tokenizer(
    config: RecipeConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_tokenizer(tmp_path / "fetched")

    def fetch(repository: str, allow_patterns: list[str], **options) -> str:
        assert repository == "owner/words"
        assert not any("safetensors" in pattern for pattern in allow_patterns)
        return str(tmp_path / "fetched")

    monkeypatch.setattr("huggingface_hub.snapshot_download", fetch)
    for name in ("owner/words", "hf:owner/words"):
        assert load_tokens(dataclasses.replace(config, tokenizer=Path(name)))[1] == 36


def test_load_tokens_rejects_missing_or_invalid_tokenizer(
    config: RecipeConfig, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=r"no tokenizer\.json found in .*nosuch"):
        load_tokens(dataclasses.replace(config, tokenizer=tmp_path / "nosuch"))
    (tmp_path / "tokenizer.json").write_text("{}")
    with pytest.raises(UserError, match=r"tokenizer\.json"):
        load_tokens(dataclasses.replace(config, tokenizer=tmp_path))


def test_load_tokens_rejects_text_shorter_than_sequence(
    config: RecipeConfig, text_dir: Path
) -> None:
    (text_dir / "a.txt").write_text("x" * 100)
    with pytest.raises(UserError, match=r"validation split has 10 tokens.* 16"):
        load_tokens(config)


def test_load_tokens_leaves_out_copies_of_the_validation_text(tmp_path: Path) -> None:
    letters = np.random.default_rng(0).integers(ord("a"), ord("z"), (30, 60), np.uint8)
    lines = [row.tobytes() + b"\n" for row in letters]
    (tmp_path / "train.txt").write_bytes(b"".join(lines))
    (tmp_path / "test.txt").write_bytes(b"".join(lines[20:]))
    config = RecipeConfig(data_dir=tmp_path)
    assert load_tokens(config)[0].train.tobytes().split() == b"".join(lines[:20]).split()

    manifest = keep_trained_copies("quant.recipe", config, RunManifest())  # of a sweep of 0.7.0
    write_manifest(tmp_path, manifest)
    with reuse_decisions(tmp_path / RUN_MANIFEST_FILE):
        assert load_tokens(config)[0].train.tobytes() == b"".join(lines)
