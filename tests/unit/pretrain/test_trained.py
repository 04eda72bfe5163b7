import dataclasses
import json
import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from matrix import nightly
from transformers import BertConfig, BertForMaskedLM

from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.pretrain.boundaries import WordAlignment
from mlscale.pretrain.model.batches import MaskedTokens, pack_sequences, split_into_sequences
from mlscale.pretrain.model.build import enable_packed_attention, make_masked_lm
from mlscale.pretrain.model.objective import PretrainingObjective, move_batch_to_device
from mlscale.pretrain.predict import fill
from mlscale.pretrain.predict.config import FillConfig
from mlscale.pretrain.trained import LoadedEncoder, load_trained
from mlscale.pretrain.training.config import MODEL_SCALES, ModelScale, RunConfig
from mlscale.pretrain.training.run import run

TEXTS = ["a  longer text,\nwith words", "one"]


@pytest.mark.parametrize("boundary", [nightly("none"), "subword-index", "space-token"])
def test_loaded_encoder_hidden_states_match_packed_training_inputs(
    boundary: str, config: RunConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(
        MODEL_SCALES,
        "very-low",
        ModelScale(layers=1, width=16, heads=2, inner=32, lr=0.1, batch_chars=4_096),
    )
    config = dataclasses.replace(config, boundary=boundary, epochs=0.3)
    opened = open_run("pretrain.run", config, out=tmp_path / "run")
    opened.finish(run(config, opened))
    trained = load_trained(tmp_path / "run")
    assert trained.boundary.name == boundary
    initial = make_masked_lm(
        config.architecture,
        "very-low",
        vocabulary_size=500,
        specials=trained.specials,
        seed=config.seed,
    )
    for one, other in zip(trained.model.parameters(), initial.parameters(), strict=False):
        assert not torch.equal(one, other)
    inputs = trained.inputs(TEXTS)
    with torch.no_grad():
        hidden = trained.model(**inputs, output_hidden_states=True).hidden_states[-1]

    one, other = trained.tokenizer.encode_batch([" ".join(text.split()) for text in TEXTS])
    sizes = np.array([len(one.ids_T), len(other.ids_T)])
    words = WordAlignment(
        *(np.concatenate([getattr(x, n) for x in (one, other)]) for n in ("word_T", "in_word_T"))
    )
    table = trained.boundary.table
    ids_N = np.concatenate([one.ids_T, other.ids_T])
    rows_N = table.get_ids(words) if table else None
    tokens = MaskedTokens(ids_N, np.full(len(ids_N), -1), rows_N, np.zeros(len(ids_N), int), sizes)
    batch = pack_sequences(tokens, *split_into_sequences(sizes, 99), trained.specials, table)
    enable_packed_attention(trained.model)
    objective = PretrainingObjective(trained.model, has_head=False, head_weight=1.0)
    with torch.no_grad():
        packed = objective._encode(move_batch_to_device(batch, "cpu"))
    long, short = sizes + 2  # the shorter sequence is packed first
    torch.testing.assert_close(packed[:short], hidden[1, :short])
    torch.testing.assert_close(packed[short : short + long], hidden[0])


def load_third_party_bert(
    directory: Path, tokenizer: Path, *, positions: int = 512
) -> LoadedEncoder:
    config = BertConfig(
        vocab_size=500,
        hidden_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=16,
        max_position_embeddings=positions,
    )
    BertForMaskedLM(config).save_pretrained(directory)
    shutil.copy(tokenizer / "tokenizer.json", directory)
    return load_trained(directory)


def test_loaded_encoder_truncates_to_model_max_length(
    write_tokenizer_dir: Callable[[str], Path], tmp_path: Path
) -> None:
    trained = load_third_party_bert(tmp_path, write_tokenizer_dir("default"), positions=20)
    for text in ("word " * 99, "word " * 8):
        batch = trained.collate(trained.tokenize([[text]]), multiple=16)
        assert trained.model(**batch).logits.shape[1] <= 20


def test_third_party_encoder_receives_token_type_ids_for_pairs(
    write_tokenizer_dir: Callable[[str], Path], tmp_path: Path
) -> None:
    trained = load_third_party_bert(tmp_path, write_tokenizer_dir("default"))
    (pair,) = trained.tokenize([["one text", "the other"]])
    batch = trained.collate([pair, *trained.tokenize([["one text"]])])
    first = int(batch["attention_mask"][1].sum())
    assert (batch["token_type_ids"][0] == 0).sum() == first
    assert (batch["token_type_ids"][0, first:] == 1).all()
    assert pair.ids_T[[0, first - 1, -1]].tolist() == [
        trained.specials.begin,
        trained.specials.end,
        trained.specials.end,
    ]
    assert trained.model(**batch).logits.shape[-1] == 500


def test_tokenize_truncates_pairs_longest_first(write_model_dir: Callable[[str], Path]) -> None:
    trained = load_trained(write_model_dir("word-index"))
    for sizes, kept in (((30, 4), (13, 4)), ((30, 31), (8, 9)), ((9, 8), (9, 8))):
        (pair,) = trained.tokenize([["a " * sizes[0], "b " * sizes[1]]], length=20)
        assert pair.rows_T.tolist() == [0, *range(1, kept[0] + 1), 0, *range(1, kept[1] + 1), 0]
        assert pair.is_truncated is (sizes != kept)


def test_load_trained_never_runs_or_prompts_for_remote_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("builtins.input", lambda *_: pytest.fail("asked"))
    classes = {"AutoConfig": "theirs.Shape", "AutoModelForMaskedLM": "theirs.Model"}
    shape = {"model_type": "theirs", "auto_map": classes}
    (tmp_path / "config.json").write_text(json.dumps(shape))
    (tmp_path / "theirs.py").write_text("raise SystemExit")
    with pytest.raises(UserError, match="cannot load"):
        load_trained(tmp_path)
    config = FillConfig(texts=("[MASK]",), ckpt=tmp_path)
    with pytest.raises(UserError, match="cannot load"):
        fill.run(config, Run("pretrain.fill", config))


def test_load_trained_rejects_directory_without_model(tmp_path: Path) -> None:
    unfinished = tmp_path / "run"
    open_run("pretrain.run", RunConfig(), out=unfinished)
    for path in (tmp_path, unfinished):
        with pytest.raises(UserError, match="no trained model"):
            load_trained(path)
    (tmp_path / "config.json").write_text('{"model_type": "bert"}')
    with pytest.raises(UserError, match="cannot load"):
        load_trained(tmp_path)
