"""Tests for `mlscale.quant.probe_model`."""

import copy
import random

import numpy as np
import pytest
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from training_loops import (
    IGNORE_CHECKPOINTING_RENAME,
    SIZES,
    collate,
    make_llama,
    make_sequences,
    pad,
    take_snapshot,
)

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.quant import probe_model
from mlscale.quant.probe import run as probe
from mlscale.quant.probe.config import ProbeConfig


def get_perplexity(result):
    return result.tables["model"][0]["unquantized_perplexity"]


@IGNORE_CHECKPOINTING_RENAME
def test_probe_model_matches_command_and_leaves_model_unchanged(tmp_path):
    model, sequences = make_llama().bfloat16(), make_sequences((20, 17, 20))
    model.model.rotary_emb = make_llama().model.rotary_emb  # loading builds it in float32
    model.save_pretrained(tmp_path)
    np.save(tmp_path / "ids.npy", pad(sequences, -1).numpy())
    config = ProbeConfig(ckpt=tmp_path, text=str(tmp_path / "ids.npy"), num_sequences=3, seq_len=20)
    expected = probe.run(config, Run("quant.probe", config))

    model.gradient_checkpointing_enable()
    model.model.layers[0].eval().requires_grad_(False)
    model(**collate(sequences)).loss.backward()
    model.config._attn_implementation_internal = "flash_attention_2"
    loader = DataLoader(sequences, batch_size=2, collate_fn=lambda rows: collate(rows, "left"))
    before = take_snapshot(model)
    with torch.inference_mode(), torch.autocast("cpu"):
        result = probe_model(model, loader)
    assert take_snapshot(model) == before
    assert model.config._attn_implementation == "flash_attention_2"
    assert result.metrics == expected.metrics
    assert result.tables.keys() == expected.tables.keys()
    # The weight tables follow the file's order, and only the command runs the export's layers.
    for name in result.tables.keys() - {"weights", "gains", "recommendation"}:
        assert result.tables[name] == expected.tables[name], name
    simulated, exported = (item.tables["recommendation"] for item in (result, expected))
    assert simulated["keep"] == exported["keep"]
    for name, row in exported["models"].items():
        assert simulated["models"][name]["error"] == pytest.approx(row["error"], rel=0.2)


@pytest.mark.parametrize("kind", ["causal", "masked", "seq2seq"])
def test_probe_model_perplexity_matches_loss_on_labels(kind):
    torch.manual_seed(0)
    batch = collate(make_sequences())
    batch["labels"][:, :4] = -100
    if kind == "causal":
        model = make_llama()
    elif kind == "masked":
        model = transformers.BertForMaskedLM(transformers.BertConfig(**SIZES))
        batch["token_type_ids"] = (torch.arange(20) > 5).long().expand(3, -1)
    else:
        config = transformers.T5Config(
            vocab_size=40, d_model=16, d_kv=8, d_ff=16, num_layers=1, decoder_start_token_id=0
        )
        model = transformers.T5ForConditionalGeneration(config)
        batch["labels"] = pad(make_sequences((3, 7, 5)), -100)
    result = probe_model(model, {**batch, "text": ["a", "b", "c"]})
    loss = model.eval()(**batch).loss
    assert get_perplexity(result) == pytest.approx(loss.exp().item(), rel=1e-4)
    assert result.tables["layers"][0]["rows_in"] == 49


def test_probe_model_reads_tuples_and_packed_rows():
    model, sequences = make_llama(), make_sequences((7, 4))
    batch = collate(sequences)
    packed = {
        "input_ids": torch.cat(sequences)[None],
        "position_ids": torch.cat([torch.arange(7), torch.arange(4)])[None],
    }
    expected = model.eval()(**batch).loss.exp().item()
    for batches in (DataLoader(TensorDataset(*batch.values()), batch_size=2), packed):
        assert get_perplexity(probe_model(model, batches)) == pytest.approx(expected, rel=1e-5)


class StatefulTagger(nn.Module):
    def __init__(self, length=None):
        super().__init__()
        self.embedding = nn.Embedding(40, 8, max_norm=1.0)
        self.hidden, self.head = nn.Linear(8, 8), nn.Linear(8, 3)
        self.offsets = nn.Parameter(torch.zeros(length or 1, 1))
        self.register_buffer("calls", torch.zeros(()))
        self.draws = []

    def forward(self, input_ids, attention_mask):
        self.calls += 1
        self.draws.append(random.random() + np.random.rand() + torch.rand(()))  # noqa: NPY002
        self.cached = self.embedding(input_ids) + self.offsets
        return self.head(self.hidden(self.cached).relu()) * attention_mask[..., None]


def test_probe_model_excludes_padding_of_custom_module_and_restores_its_state():
    model, batch = StatefulTagger(), collate(make_sequences())
    rng = torch.Generator().manual_seed(0)
    rows = [{key: value[index] for key, value in batch.items()} for index in range(3)]
    loader = DataLoader(rows, batch_size=3, shuffle=True, generator=rng)
    before, rng_state = take_snapshot(model), rng.get_state()
    result = probe_model(model, loader)
    assert take_snapshot(model) == before
    assert torch.equal(rng.get_state(), rng_state)
    x = copy.deepcopy(model).embedding(batch["input_ids"][batch["input_ids"] > 0])
    row = result.tables["layers"][0]
    assert row["rows_in"] == 49
    assert row["token_std"] == pytest.approx(x.std(dim=1, correction=0).mean().item())

    fixed_length = probe_model(StatefulTagger(length=20), batch)
    assert fixed_length.tables["layers"][0]["rows_in"] == 60
    assert any("contain padding" in note for note in fixed_length.notes)


def test_probe_model_excludes_padding_of_key_padding_mask():
    model = nn.TransformerEncoderLayer(4, 2, 4, batch_first=True)
    x, is_padding = torch.randn(2, 5, 4), torch.arange(5) >= torch.tensor([[5], [3]])
    x[is_padding] = 1000.0
    result = probe_model(model, {"src": x, "src_key_padding_mask": is_padding})
    assert result.tables["layers"][0]["max_abs"] == x[~is_padding].abs().max()


@pytest.mark.parametrize(
    ("batches", "options", "cause"),
    [
        ([], {}, "no batches"),
        ("text", {}, "iterable"),
        ([torch.ones(2, 5)], {}, "forward pass"),
        ([torch.ones(2, 4)], {"max_batches": 0}, "max_batches"),
    ],
)
def test_probe_model_rejects_invalid_input_and_restores_model(batches, options, cause):
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    before = take_snapshot(model)
    with pytest.raises(UserError, match=cause):
        probe_model(model, batches, **options)
    assert take_snapshot(model) == before


@pytest.mark.slow
def test_probe_model_merges_peft_adapters_temporarily():
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(
        r=2, target_modules=["q_proj"], init_lora_weights=False, modules_to_save=["norm"]
    )
    model, batch = peft.get_peft_model(make_llama(), config), collate(make_sequences())
    with torch.no_grad():
        model.get_base_model().model.norm.modules_to_save["default"].weight.mul_(2)
    before = take_snapshot(model)
    result = probe_model(model, batch)
    assert take_snapshot(model) == before
    assert result.tables == probe_model(model.merge_and_unload(), batch).tables
