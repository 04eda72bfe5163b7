"""A sequence classifier is measured on the texts of a table, not on their concatenation."""

import itertools
import json
from types import SimpleNamespace

import pytest
import torch
from torch.nn import functional as F
from transformers import BertConfig, BertForSequenceClassification, BertTokenizer

import mlscale
from mlscale.quant import load_quantized
from mlscale.quant.calibration.columns import DETECTED_COLUMNS
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.calibration.pairs import load_text_pairs
from mlscale.quant.probe.config import ProbeConfig

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefg"]
TOKENIZER = BertTokenizer(vocab={word: index for index, word in enumerate(WORDS)})
TEXTS = [" ".join("abcdefg"[index % 7 :] * (1 + index % 3)) for index in range(40)]


@pytest.fixture
def checkpoint(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "test.csv").write_text("\n".join(["text,label", *(f"{text},0" for text in TEXTS)]))
    (tmp_path / "test.txt").write_text("\n".join(TEXTS))
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 1}
    config = BertConfig(vocab_size=len(WORDS), num_hidden_layers=1, initializer_range=0.5, **sizes)
    model = BertForSequenceClassification(config).eval()
    return SimpleNamespace(
        sentence_model=None, model=model, tokenizer=TOKENIZER, config=config.to_dict(), module=None
    )


def load(checkpoint, text="test.csv", **options):
    return load_calibration_data(ProbeConfig(ckpt="model", text=text, **options), checkpoint)


def test_classifier_gets_the_tokenizers_encoding_of_each_row(checkpoint):
    examples = load(checkpoint, seq_len=16)
    expected = TOKENIZER(TEXTS[:8], truncation=True, max_length=16).input_ids
    assert [ids.tolist() for ids in examples.ids] == expected
    assert "truncated 1 text to --seq-len" in examples.notes

    spread = load(checkpoint, num_sequences=64, sampling="spread")
    assert sorted(ids.tolist() for ids in spread.ids) == sorted(TOKENIZER(TEXTS).input_ids)


def test_classifier_gets_packed_rows_on_request_or_from_plain_text(checkpoint):
    packed = load(checkpoint, seq_len=16, pack_rows=True)
    plain = load(checkpoint, "test.txt", seq_len=16)
    assert {len(ids) for ids in packed.ids + plain.ids} == {16}
    assert packed.source.sha256 != load(checkpoint, seq_len=16).source.sha256
    assert any("pass a table" in note for note in plain.notes)


def test_probe_and_export_of_classifier_have_the_kl_of_its_rows(checkpoint, tmp_path):
    checkpoint.model.save_pretrained("model")
    TOKENIZER.save_pretrained("model")
    (tmp_path / "quick.json").write_text(json.dumps({"report": False}))
    options = {"ckpt": "model", "text": "test.csv", "quiet": True}
    probe = mlscale.run("quant.probe", config="quick.json", **options)
    assert probe.protocol["tokens"]["num_tokens"] == sum(map(len, TOKENIZER(TEXTS[:8]).input_ids))
    assert any("only 8 examples" in note for note in probe.notes)

    export = mlscale.run("quant.quantize", out="int8", **options)
    by_length = itertools.groupby(sorted(TEXTS, key=len), key=len)
    inputs = [TOKENIZER(list(texts), return_tensors="pt") for _, texts in by_length]
    with torch.no_grad():
        before, after = (
            torch.cat([model(**row).logits for row in inputs]).double().log_softmax(dim=1)
            for model in (checkpoint.model, load_quantized("int8/model"))
        )
    expected = F.kl_div(after, before, log_target=True, reduction="batchmean").item()
    assert export.metrics["kl"].value == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize(("prefix", "has_note"), [("", True), ("summarize: ", False)])
def test_text_pairs_note_a_missing_task_prefix(prefix, has_note, checkpoint, tmp_path):
    checkpoint.config["task_specific_params"] = {"summarization": {"prefix": "summarize: "}}
    (tmp_path / "pairs.csv").write_text(f"text,summary\n{prefix}a b c,a\n")
    examples = load_text_pairs("pairs.csv", checkpoint, 16, 1, DETECTED_COLUMNS)
    assert any("'summarize: '" in note for note in examples.notes) == has_note
