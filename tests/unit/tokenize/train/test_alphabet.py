"""Tests for the characters that a vocabulary keeps."""

import pytest

from mlscale.core.runs.run import Run
from mlscale.pretrain.training.config import make_paper_config
from mlscale.tokenize.compare.config import COMPARE_PRESETS
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.config import TRAIN_PRESETS, TrainConfig
from mlscale.tokenize.train.vocabularies import select_alphabet, train_vocabulary
from mlscale.tokenize.train.words import count_block_words

RARE = [chr(0x4E00 + index) for index in range(40)]


def train(model, size, config):
    run = Run("tokenize.train", config)
    # The last character occurs only in a word that is too long for training.
    text = "the dose was low\n" * 10_000 + " ".join(f"a{char}" for char in RARE[:-1])
    words = count_block_words([f"{text} {'x' * 2_000}{RARE[-1]}"], "notes", config, run)
    variant = TokenizerVariant(model=model, spaces="default")
    alphabet = select_alphabet([variant], words, size, config.coverage, run)
    return set(train_vocabulary(variant, words, size, alphabet).pieces), " ".join(run.notes)


@pytest.mark.parametrize(("model", "size"), [("bpe", 150), ("unigram", 150), ("wordpiece", 290)])
def test_default_vocabulary_has_every_character_if_it_has_room(model, size):
    pieces, notes = train(model, size, TrainConfig())
    assert pieces >= set(RARE)
    assert "unknown token" not in notes
    pieces, notes = train(model, size - 30, TrainConfig())
    assert pieces.isdisjoint(RARE)
    assert "no room" in notes


def test_paper_presets_keep_their_coverage():
    presets = (TRAIN_PRESETS["paper"](), COMPARE_PRESETS["paper"](), make_paper_config())
    assert {preset.coverage for preset in presets} == {0.9995}
    assert train("bpe", 1_000, presets[0])[0].isdisjoint(RARE)
