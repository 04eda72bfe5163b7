"""Tests for merging LoRA adapters, with PEFT's unmerged model as the reference."""

import copy
import itertools
import json
import random
from pathlib import Path

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.probe.config import ProbeConfig

peft = pytest.importorskip("peft")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::UserWarning", "ignore::RuntimeWarning"),
]

SIZES = {"vocab_size": 50, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4}
IDS = torch.tensor([[5, 9, 2, 33, 17]])
LLAMA, MOE = ("LlamaForCausalLM",) * 2, ("Qwen3MoeForCausalLM",) * 2
CASES = {
    "llama": (*LLAMA, {"task_type": "CAUSAL_LM"}),
    "tied embeddings": ("GPT2LMHeadModel", "GPT2LMHeadModel", {"target_modules": ["wte"]}),
    "conv1d": ("GPT2Model", "GPT2LMHeadModel", {"task_type": "CAUSAL_LM", "bias": "all"}),
    "classifier": ("BertForPreTraining", "BertForSequenceClassification", {"task_type": "SEQ_CLS"}),
    "backbone": ("BertForPreTraining", "BertModel", {"task_type": "FEATURE_EXTRACTION"}),
    "no task type": (
        "RobertaForMaskedLM",
        "RobertaForSequenceClassification",
        {"modules_to_save": ["classifier"]},
    ),
    "experts": (*MOE, {"target_modules": "all-linear"}),
    "replicated layers": (*LLAMA, {"layer_replication": [[0, 2], [1, 2]]}),
}
OPTIONS = {
    "task_type": [None, "CAUSAL_LM"],
    "use_dora": [False, True],
    "use_rslora": [False, True],
    "rank_pattern": [{}, {"v_proj": 2}],
    "alpha_pattern": [{}, {"q_proj": 3}],
    "init_lora_weights": [True, "gaussian", "pissa", "olora"],
    "ensure_weight_tying": [False, True],
}
EMBEDDING_OPTIONS = [
    {},
    {"modules_to_save": ["embed_tokens"]},
    {"modules_to_save": ["lm_head", "norm"]},
    {"trainable_token_indices": [5, 33]},
    {"target_modules": ["embed_tokens", "o_proj"], "init_lora_weights": True},
    {"target_modules": ["lm_head", "q_proj"], "init_lora_weights": True},
]


def make_adapter(case, build_model, *, added_tokens=0, **sizes):
    """Save a base model to base/ and a perturbed adapter to adapter/; return the PEFT model."""
    base_name, task_name, options = CASES[case] if isinstance(case, str) else case
    base_class = getattr(transformers, base_name)
    if "Moe" in base_name:
        sizes |= {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
    config = base_class.config_class(
        **SIZES, **sizes, intermediate_size=48, bos_token_id=0, eos_token_id=0
    )
    build_model(base_class, config).save_pretrained("base")
    labels = {"num_labels": 3} if "Classification" in task_name else {}
    model = getattr(transformers, task_name).from_pretrained("base", **labels)
    if added_tokens:
        model.resize_token_embeddings(SIZES["vocab_size"] + added_tokens, mean_resizing=False)
    wrapped = peft.get_peft_model(model, peft.LoraConfig(r=4, lora_alpha=12, **options)).eval()
    for param in wrapped.parameters():
        if param.requires_grad:
            param.data += 0.1 * torch.randn_like(param)
    wrapped.save_pretrained("adapter")
    return wrapped


def check_merged_outputs(wrapped, *, has_full_state=True):
    """Compare PEFT's unmerged model with the adapter's directory and state dict, also streamed."""
    expected = wrapped(input_ids=IDS)[0]
    torch.save(wrapped.state_dict(), "adapter/full.pt")
    sources = [("adapter", ""), ("adapter/full.pt", "base")][: 1 + has_full_state]
    for (path, base_model), max_eager_bytes in itertools.product(sources, (None, 0)):
        config = ProbeConfig(ckpt=Path(path), base_model=base_model)
        run = Run("quant.probe", config)
        merged = read_checkpoint(config, run, max_eager_bytes=max_eager_bytes).model
        assert type(merged) is type(wrapped.get_base_model())
        assert not any("lora" in name for name in merged.state_dict())
        torch.testing.assert_close(merged(input_ids=IDS)[0], expected, rtol=1e-3, atol=1e-3)
        if head := merged.get_output_embeddings():
            is_tied = head.weight.data_ptr() == merged.get_input_embeddings().weight.data_ptr()
            assert is_tied == merged.config.tie_word_embeddings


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
    check_merged_outputs(wrapped, has_full_state=case != "replicated layers")


@pytest.mark.parametrize(
    "seed",
    [*range(12), *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(12, 120))],
)
def test_merged_model_equals_peft_model_for_sampled_options(seed, build_model):
    rng = random.Random(seed)
    options = {name: rng.choice(values) for name, values in OPTIONS.items()}
    options |= copy.deepcopy(EMBEDDING_OPTIONS[seed % len(EMBEDDING_OPTIONS)])
    is_tied = seed // len(EMBEDDING_OPTIONS) % 2 == 0
    # PEFT then saves only one of the two resized matrices, so the model cannot be restored.
    can_resize = is_tied or "target_modules" not in options
    wrapped = make_adapter(
        (*LLAMA, options),
        build_model,
        added_tokens=rng.choice([0, 3]) * can_resize,
        tie_word_embeddings=is_tied,
    )
    check_merged_outputs(wrapped)


def test_read_checkpoint_uses_base_model_option_for_adapter(build_model):
    wrapped = make_adapter("llama", build_model)
    Path("base").rename("moved")
    with pytest.raises(UserError, match="base model base of adapter was not found"):
        read_with_options("adapter")
    merged = read_with_options("adapter", base_model="moved").model
    torch.testing.assert_close(merged(IDS).logits, wrapped(IDS).logits, rtol=1e-4, atol=1e-4)


def test_read_checkpoint_suggests_base_model_for_qlora_adapter(build_model):
    make_adapter("llama", build_model)
    tensors = {name: value.clone() for name, value in load_file("base/model.safetensors").items()}
    Path("base").rename("unquantized")
    Path("base").mkdir()
    save_file(tensors | {"q_proj.weight.absmax": torch.ones(4)}, "base/model.safetensors")
    Path("base/config.json").write_bytes(Path("unquantized/config.json").read_bytes())
    with pytest.raises(UserError, match="bitsandbytes") as caught:
        read_with_options("adapter")
    assert "--base-model" in caught.value.hint
    assert read_with_options("adapter", base_model="unquantized").model is not None


@pytest.mark.parametrize(
    "change", [{"num_hidden_layers": 1}, {"num_hidden_layers": 3}, {"hidden_size": 16}]
)
def test_read_checkpoint_rejects_wrong_base_model(change, build_model):
    make_adapter("llama", build_model)
    config = transformers.LlamaConfig(**SIZES | change, intermediate_size=48)
    build_model(transformers.LlamaForCausalLM, config).save_pretrained("other")
    with pytest.raises(UserError, match=r"does not fit|is incompatible"):
        read_with_options("adapter", base_model="other")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"peft_type": "IA3"}, "only LoRA"),
        ({"megatron_config": {"a": 1}, "megatron_core": "this"}, "only LoRA"),
        ({"use_future_scaling": True}, "does not know: use_future_scaling"),
        ({"alora_invocation_tokens": [5]}, "cannot merge"),
        (None, "lora_alpha"),
    ],
)
def test_read_checkpoint_rejects_unusable_adapter_config(change, message, build_model):
    make_adapter("llama", build_model)
    path = Path("adapter/adapter_config.json")
    if change:
        path.write_text(json.dumps(json.loads(path.read_text()) | change))
    else:
        path.unlink()
    with pytest.raises(UserError, match=message):
        read_with_options("adapter")
