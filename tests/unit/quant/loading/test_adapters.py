"""Tests for merging LoRA adapters, with PEFT's unmerged model as the reference."""

import json
from pathlib import Path

import pytest
import torch
import transformers

from mlscale.core.errors import UserError
from mlscale.core.runs import Run
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.probe.config import ProbeConfig

peft = pytest.importorskip("peft")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

SIZES = {"vocab_size": 50, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4}
IDS = torch.tensor([[5, 9, 2, 33, 17]])
CASES = {
    "llama": ("LlamaForCausalLM", "LlamaForCausalLM", {"task_type": "CAUSAL_LM"}),
    "dora": ("LlamaForCausalLM", "LlamaForCausalLM", {"use_dora": True}),
    "rslora": (
        "LlamaForCausalLM",
        "LlamaForCausalLM",
        {"use_rslora": True, "rank_pattern": {"v_proj": 2}, "alpha_pattern": {"q_proj": 3}},
    ),
    "embeddings": (
        "LlamaForCausalLM",
        "LlamaForCausalLM",
        {"target_modules": ["embed_tokens", "o_proj"], "modules_to_save": ["lm_head"]},
    ),
    "tied embeddings": ("GPT2LMHeadModel", "GPT2LMHeadModel", {"target_modules": ["wte"]}),
    "conv1d": ("GPT2Model", "GPT2LMHeadModel", {"task_type": "CAUSAL_LM", "bias": "all"}),
    "classifier": ("BertForPreTraining", "BertForSequenceClassification", {"task_type": "SEQ_CLS"}),
    "backbone": ("BertForPreTraining", "BertModel", {"task_type": "FEATURE_EXTRACTION"}),
}


def make_adapter(case, build_model):
    """Save a base model to base/ and a perturbed adapter to adapter/; return the PEFT model."""
    base_name, task_name, options = CASES[case]
    base_class = getattr(transformers, base_name)
    config = base_class.config_class(**SIZES, intermediate_size=48, bos_token_id=0, eos_token_id=0)
    build_model(base_class, config).save_pretrained("base")
    labels = {"num_labels": 3} if "Classification" in task_name else {}
    model = getattr(transformers, task_name).from_pretrained("base", **labels)
    wrapped = peft.get_peft_model(model, peft.LoraConfig(r=4, lora_alpha=12, **options)).eval()
    for param in wrapped.parameters():
        if param.requires_grad:
            param.data += 0.1 * torch.randn_like(param)
    wrapped.save_pretrained("adapter")
    return wrapped


def read_with_options(path, **options):
    config = ProbeConfig(ckpt=Path(path), **options)
    return read_checkpoint(config, Run("quant.probe", config))


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)


@pytest.mark.parametrize("case", CASES)
def test_read_checkpoint_merges_adapter(case, build_model):
    wrapped = make_adapter(case, build_model)
    expected = wrapped(input_ids=IDS)[0]
    merged = read_with_options("adapter").model
    assert type(merged) is type(wrapped.get_base_model())
    assert not any("lora" in name for name in merged.state_dict())
    torch.testing.assert_close(merged(input_ids=IDS)[0], expected, rtol=1e-4, atol=1e-4)

    torch.save(wrapped.state_dict(), "adapter/full.pt")
    merged = read_with_options("adapter/full.pt", like="base").model
    torch.testing.assert_close(merged(input_ids=IDS)[0], expected, rtol=1e-4, atol=1e-4)


def test_read_checkpoint_uses_base_model_option_for_adapter(build_model):
    wrapped = make_adapter("llama", build_model)
    Path("base").rename("moved")
    with pytest.raises(UserError, match="base model base of adapter was not found"):
        read_with_options("adapter")
    merged = read_with_options("adapter", like="moved").model
    torch.testing.assert_close(merged(IDS).logits, wrapped(IDS).logits, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize(
    "change", [{"num_hidden_layers": 1}, {"num_hidden_layers": 3}, {"hidden_size": 16}]
)
def test_read_checkpoint_rejects_wrong_base_model(change, build_model):
    make_adapter("llama", build_model)
    config = transformers.LlamaConfig(**SIZES | change, intermediate_size=48)
    build_model(transformers.LlamaForCausalLM, config).save_pretrained("other")
    with pytest.raises(UserError, match=r"does not fit|is incompatible"):
        read_with_options("adapter", like="other")


@pytest.mark.parametrize(
    "change", [{"peft_type": "IA3"}, {"megatron_config": {"a": 1}, "megatron_core": "this"}, None]
)
def test_read_checkpoint_rejects_unusable_adapter_config(change, build_model):
    make_adapter("llama", build_model)
    path = Path("adapter/adapter_config.json")
    if change:
        path.write_text(json.dumps(json.loads(path.read_text()) | change))
    else:
        path.unlink()
    with pytest.raises(UserError, match="only LoRA" if change else "lora_alpha"):
        read_with_options("adapter")
