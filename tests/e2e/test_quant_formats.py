"""Tests that Transformers loads the GGUF and compressed-tensors exports of `quant quantize`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import torch
import transformers
from matrix import pairwise
from tokenizers import ByteLevelBPETokenizer

from mlscale.cli import main
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.runtime.restore import load_quantized

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

pytestmark = pytest.mark.slow

TEXT = "the cat sat on the mat while the dog slept by the door and the rain fell " * 40
SIZES: dict[str, Any] = {
    "vocab_size": 300,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 128,
}


def make_model(name: str) -> Any:
    torch.manual_seed(0)
    if name == "gpt2":
        config: Any = transformers.GPT2Config(
            vocab_size=300,
            n_embd=64,
            n_layer=2,
            n_head=4,  # transformers reads 1,024 positions
        )
        return transformers.GPT2LMHeadModel(config)
    title = {"llama": "Llama", "qwen2": "Qwen2", "qwen3": "Qwen3"}[name]
    config = getattr(transformers, f"{title}Config")(**SIZES)
    return getattr(transformers, f"{title}ForCausalLM")(config)


@pytest.fixture
def save_checkpoint(tmp_path: Path) -> Callable[[str], Path]:
    """Return a function that saves a small model and a trained tokenizer."""

    def write(name: str) -> Path:
        model = make_model(name)
        for parameter in model.parameters():
            if parameter.dim() > 1:
                torch.nn.init.normal_(parameter, std=0.1)
        model.save_pretrained(tmp_path / name)
        plain = ByteLevelBPETokenizer()
        plain.train_from_iterator([TEXT], vocab_size=300, special_tokens=["<|end|>"])
        tokenizer = transformers.PreTrainedTokenizerFast(
            tokenizer_object=plain._tokenizer, eos_token="<|end|>"
        )
        tokenizer.save_pretrained(tmp_path / name)
        (tmp_path / "text.txt").write_text(TEXT)
        return tmp_path / name

    return write


@pytest.mark.parametrize(
    ("name", "scheme"), pairwise(["llama", "qwen2", "qwen3", "gpt2"], ["w8a8", "w4-group"])
)
def test_gguf_export_reloads_close_to_original_model(
    name: str, scheme: str, save_checkpoint: Callable[[str], Path], tmp_path: Path
) -> None:
    pytest.importorskip("gguf")
    pytest.importorskip("accelerate")
    source, out = save_checkpoint(name), tmp_path / "small"
    arguments = ["--ckpt", str(source), "--text", str(tmp_path / "text.txt"), "--seq-len", "32"]
    arguments += ["--format", "gguf", "--scheme", scheme, "--num-sequences", "2", "--out", str(out)]
    assert main.run_command(["quant", "quantize", *arguments]) == 0
    reloaded = load_checkpoint(out / "model" / "model.gguf")
    original = load_checkpoint(source)
    text = "the cat slept by the door"
    ids = original.tokenizer(text)["input_ids"]
    assert reloaded.tokenizer(text)["input_ids"] == ids
    assert "GGUF" in reloaded.weights_note
    with torch.inference_mode():
        before, after = (
            checkpoint.model(input_ids=torch.tensor([ids])).logits
            for checkpoint in (original, reloaded)
        )
    change = float((after - before).norm() / before.norm())
    assert 0 < change < (0.02 if scheme == "w8a8" else 0.3)


@pytest.mark.nightly
def test_gptq_t5_translates_correctly_in_both_loaders(
    pretrained: Callable[[str], Path], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("compressed_tensors")
    # 5.24 is the oldest version known to load T5 with packed weights.
    pytest.importorskip("transformers", minversion="5.24")
    source, out = pretrained("google-t5/t5-small"), str(tmp_path / "small")
    arguments = [
        "--ckpt",
        str(source),
        "--scheme",
        "gptq",
        "--num-sequences",
        "2",
        "--seq-len",
        "32",
    ]
    arguments += ["--num-eval-sequences", "1"]
    assert main.run_command(["quant", "quantize", *arguments, "--out", out]) == 0
    assert "round-to-nearest instead of GPTQ:\n  KL" in capsys.readouterr().out
    hf_model = transformers.AutoModelForSeq2SeqLM.from_pretrained(f"{out}/model")
    tokenizer = transformers.AutoTokenizer.from_pretrained(f"{out}/model")
    prompt = tokenizer("translate English to German: The house is small.", return_tensors="pt")
    answers = [
        tokenizer.decode(model.generate(**prompt, max_new_tokens=12)[0], skip_special_tokens=True)
        for model in (hf_model, load_quantized(out))
    ]
    assert answers == ["Das Haus ist klein."] * 2
