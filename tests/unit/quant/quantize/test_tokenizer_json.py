"""The `quant` commands use and export `tokenizer.json` as written."""

from mismatched_tokenizer import TEXTS, encode, write_tokenizer
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from mlscale.core.runs.opening import open_run
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.quantize import run as quantize
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.recipe.text import _tokenize_splits


def test_quantize_uses_and_exports_tokenizer_json(tmp_path):
    source = tmp_path / "source"
    expected = encode(write_tokenizer(source))
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=263, num_hidden_layers=1, **sizes)).save_pretrained(
        source
    )
    assert load_checkpoint(source).tokenizer(TEXTS)["input_ids"] == expected
    config = QuantizeConfig(
        ckpt=source, num_sequences=1, num_eval_sequences=1, seq_len=16, format="mlscale"
    )
    run = open_run("quant.quantize", config, out=tmp_path / "run")
    run.finish(quantize.run(config, run))
    # transformers 5.2 ignores a tokenizer class that does not belong to the model type.
    differs = AutoTokenizer.from_pretrained(source)(TEXTS)["input_ids"] != expected
    assert sum("AutoTokenizer" in note for note in run.notes) == differs
    exported = tmp_path / "run" / "model"
    assert (exported / "tokenizer.json").read_bytes() == (source / "tokenizer.json").read_bytes()
    assert AutoTokenizer.from_pretrained(exported)(TEXTS)["input_ids"] == expected


def test_recipe_ignores_stored_truncation_and_padding(tmp_path):
    expected = encode(write_tokenizer(tmp_path), add_special_tokens=False)
    train_ids, validation_ids, _ = _tokenize_splits(
        tmp_path, [TEXTS[2].encode()], [TEXTS[0].encode()]
    )
    assert (train_ids.tolist(), validation_ids.tolist()) == (expected[2], expected[0])
