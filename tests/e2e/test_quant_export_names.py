"""A compressed-tensors export differs from its source only in its quantized layers."""

import json
import re

import numpy as np
import pytest
import torch
import transformers as hf
import vision_language
from matrix import nightly
from safetensors.torch import load_file, save_file

import mlscale
from mlscale.quant import load_quantized

pytestmark = pytest.mark.slow
compressed_tensors = pytest.importorskip("compressed_tensors")

TEXT = vision_language.TEXT_SIZES | {"hidden_size": 64, "head_dim": 16}
PLAIN = {
    key: value for key, value in TEXT.items() if key not in ("head_dim", "num_key_value_heads")
}
VISION = vision_language.VISION_SIZES | {"num_hidden_layers": 1}
MOE = TEXT | {"num_experts_per_tok": 2, "moe_intermediate_size": 64}
LATENT = {"q_lora_rank": 64, "kv_lora_rank": 64, "qk_rope_head_dim": 16, "num_key_value_heads": 4}
DEEPSEEK = MOE | LATENT | {"n_routed_experts": 4, "first_k_dense_replace": 1}
T5 = {"vocab_size": 64, "d_model": 64, "d_kv": 16, "d_ff": 64, "num_layers": 1, "num_heads": 4}
MROPE = TEXT | {"rope_parameters": {"rope_type": "default", "mrope_section": [2, 3, 3]}}
QWEN_VISION = {"depth": 1, "hidden_size": 32, "num_heads": 2, "intermediate_size": 32}
QWEN_VISION |= {"out_hidden_size": 64, "deepstack_visual_indexes": [0]}


def make_vision_language(text, vision, **settings):
    return "ImageTextToText", {"text_config": text, "vision_config": vision, **settings}


ARCHITECTURES = {
    "llama": ("CausalLM", TEXT),
    "starcoder2": ("CausalLM", TEXT | {"tie_word_embeddings": True}),
    "phi3": ("CausalLM", TEXT),
    "gemma2": ("CausalLM", TEXT),
    "gpt_neox": ("CausalLM", PLAIN),
    "opt": ("CausalLM", PLAIN | {"ffn_dim": 64, "word_embed_proj_dim": 64}),
    "bloom": ("CausalLM", PLAIN),
    "mixtral": ("CausalLM", MOE | {"num_local_experts": 2}),
    "phimoe": ("CausalLM", MOE | {"num_local_experts": 2}),
    "qwen3_moe": ("CausalLM", MOE | {"num_experts": 4}),
    "deepseek_v3": ("CausalLM", DEEPSEEK | {"n_group": 1, "topk_group": 1}),
    "granitemoe": ("CausalLM", MOE | {"num_local_experts": 2}),
    "bert": ("MaskedLM", PLAIN),
    "roberta": ("SequenceClassification", PLAIN),
    "esm": ("MaskedLM", PLAIN | {"position_embedding_type": "absolute"}),
    "t5": ("Seq2SeqLM", T5 | {"decoder_start_token_id": 0}),
    "vit": ("ImageClassification", VISION | {"hidden_size": 64, "num_hidden_layers": 2}),
    "swin": (
        "ImageClassification",
        {"image_size": 24, "embed_dim": 64, "depths": [1], "num_heads": [2], "window_size": 3},
    ),
    "gemma3": None,
    "llava": None,
    "paligemma": make_vision_language(TEXT, VISION | {"projection_dim": 64}, projection_dim=64),
    "mistral3": make_vision_language(TEXT, VISION),
    "qwen2_vl": make_vision_language(MROPE, {"depth": 1, "embed_dim": 32, "num_heads": 2}),
    "qwen2_5_vl": make_vision_language(MROPE, QWEN_VISION),
    "qwen3_vl": make_vision_language(MROPE, QWEN_VISION),
    "qwen3_vl_moe": make_vision_language(MROPE | MOE | {"num_experts": 4}, QWEN_VISION),
}
"""The AutoModel class and config of each model type; None if `vision_language` builds it."""
PUBLISHED_NAMES = {
    "gemma3": (r"^vision_tower\.(vision_model\.)?", "vision_tower.vision_model."),
    "llava": (r"^vision_tower\.(vision_model\.)?", "vision_tower.vision_model."),
    "bloom": (r"^transformer\.", ""),
    "opt": (r"^model\.", ""),
    "bert": (r"LayerNorm\.weight", "LayerNorm.gamma"),
}
"""How published checkpoints differ from what Transformers saves for a new model."""
OPTIONS = {
    "w8a8": {"scheme": "w8a8"},
    "w4-streamed": {"scheme": "w4-group", "streaming": "always"},
    "mixed": {"target_bpw": 9.5},
}
CASES = [
    *((name, option) for name in ARCHITECTURES for option in ("w8a8", "w4-streamed")),
    *((name, "mixed") for name in ("gpt_neox", "mistral3")),
]
CI_CASES = {
    ("gpt_neox", "w8a8"),
    ("bloom", "w4-streamed"),
    ("mixtral", "w8a8"),
    ("gemma3", "w8a8"),
    ("mistral3", "mixed"),
    ("vit", "w4-streamed"),
}
IDS = torch.randint(7, 64, (4, 16), generator=torch.Generator().manual_seed(0))


def save_checkpoint(name, directory, dtype=torch.bfloat16):
    """Save a model with all its preprocessing files, and return its tensors."""
    torch.manual_seed(0)
    if ARCHITECTURES[name] is None:
        model, processor = getattr(vision_language, f"build_{name}")()
        processor.save_pretrained(directory)
    else:
        task, settings = ARCHITECTURES[name]
        config = hf.AutoConfig.for_model(name, **json.loads(json.dumps(settings)))
        model = getattr(hf, f"AutoModelFor{task}").from_config(config)
        if task != "ImageClassification":
            vision_language.make_tokenizer().save_pretrained(directory)
        if task.startswith("Image"):
            hf.ViTImageProcessorPil(size={"height": 24, "width": 24}).save_pretrained(directory)
    for param in model.parameters():
        param.data += 0.05 * torch.randn_like(param)
    if model.can_generate():
        model.generation_config.update(do_sample=True, top_k=7)
    model.to(dtype).save_pretrained(directory)
    pattern, replacement = PUBLISHED_NAMES.get(name, ("^", ""))
    tensors = load_file(directory / "model.safetensors")
    tensors = {re.sub(pattern, replacement, key): value.clone() for key, value in tensors.items()}
    if name == "qwen3_vl_moe":
        tensors |= {key: x.mT.contiguous() for key, x in tensors.items() if ".experts." in key}
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})
    return tensors


def compute_logits(model):
    inputs = {"input_ids": IDS}
    if model.main_input_name == "pixel_values":
        inputs = {"pixel_values": torch.linspace(-1, 1, 3 * 24 * 24).view(1, 3, 24, 24)}
    if model.config.is_encoder_decoder:
        inputs["decoder_input_ids"] = IDS
    with torch.no_grad():
        return model(**inputs).logits


def matches(layer, patterns):
    return any(compressed_tensors.utils.match_name(layer, pattern) for pattern in patterns)


@pytest.mark.parametrize(
    ("name", "option"), [case if case in CI_CASES else nightly(*case) for case in CASES]
)
def test_export_has_the_tensors_and_files_of_its_source(name, option, tmp_path):
    source, export = tmp_path / "source", tmp_path / "run/model"
    before = save_checkpoint(name, source)
    np.save(tmp_path / "ids.npy", IDS.numpy())
    options = OPTIONS[option] | {"num_sequences": 2, "num_eval_sequences": 1, "quiet": True}
    if (option == "w8a8" and name in ("gemma3", "llava")) or name in ("vit", "swin"):
        options["images"] = vision_language.save_images(tmp_path / "images")
    else:
        options |= {"keep": "*vision_tower*"} if name in ("gemma3", "llava") else {}
        options |= {"text": str(tmp_path / "ids.npy"), "seq_len": 16}
    if (name, option) == ("esm", "w4-streamed"):  # This layer would have a smaller group size.
        options["keep"] = "*contact_head*"
    result = mlscale.run(
        "quant.quantize", ckpt=source, out=export.parent, format="compressed-tensors", **options
    )
    assert not any("other names" in note for note in result.notes)

    after = load_file(export / "model.safetensors")
    assert {re.sub(r"(?<=\.weight)_(packed|scale|shape)$", "", key) for key in after} == set(before)
    quantized = {key.removesuffix("_scale") for key in after if key.endswith(".weight_scale")}
    assert quantized
    for key in before.keys() - quantized:
        assert torch.equal(after[key].float(), before[key].float()), key
    for path in source.iterdir():
        if path.name not in ("config.json", "model.safetensors"):
            assert (export / path.name).read_bytes() == path.read_bytes()

    # Another loader finds each layer's scheme under its name in the file
    config = json.loads((export / "config.json").read_text())
    settings = config["quantization_config"]
    for key in quantized:
        layer = key.removesuffix(".weight")
        assert not matches(layer, settings["ignore"])
        groups = settings["config_groups"].values()
        named = [group for group in groups if matches(layer, group["targets"])]
        (group,) = named or [group for group in groups if group["targets"] == ["Linear"]]
        assert (group["format"] == "pack-quantized") == (f"{key}_packed" in after)
    for key in before.keys() - quantized:
        if re.search(r"(_proj|\.w\d|embed_out|lm_head|classifier|fc\d|qkv)\.weight$", key):
            assert matches(key.removesuffix(".weight"), settings["ignore"]), key

    model_class = getattr(hf, config["architectures"][0])
    expected = compute_logits(model_class.from_pretrained(source, dtype=torch.float32))
    restored = load_quantized(export)
    for model in (model_class.from_pretrained(export, dtype=torch.float32), restored):
        assert 0 < (compute_logits(model) - expected).norm() < 0.4 * expected.norm()
    restored.save_pretrained(tmp_path / "copy")
    assert load_file(tmp_path / "copy/model.safetensors").keys() == after.keys()


def quantize_source(directory, **options):
    """Export `source`, and check that Transformers and a saved copy have all of its tensors."""
    np.save(directory / "ids.npy", IDS.numpy())
    options |= {"text": str(directory / "ids.npy"), "seq_len": 16, "out": directory / "run"}
    result = mlscale.run("quant.quantize", ckpt=directory / "source", quiet=True, **options)
    export = directory / "run/model"
    tensors = load_file(export / "model.safetensors")
    model, info = hf.AutoModelForCausalLM.from_pretrained(export, output_loading_info=True)
    assert not any(info.values())
    experts = [param for name, param in model.named_parameters() if ".0.mlp.experts." in name]
    assert {param.dtype for param in experts} <= {model.config.dtype}
    restored = load_quantized(export)
    expected = compute_logits(restored)
    assert (compute_logits(model) - expected).norm() < 0.2 * expected.norm()
    restored.save_pretrained(directory / "copy")
    assert load_file(directory / "copy/model.safetensors").keys() == tensors.keys()
    return result, tensors


@pytest.mark.parametrize(
    ("name", "keep", "options"),
    [
        ("mixtral", "*.experts.*", {}),
        nightly("mixtral", "*.experts.*", OPTIONS["w4-streamed"]),
        nightly("mixtral", "*.0.mlp.experts*", {"scheme": "fp8"}),
        nightly("phimoe", "*.experts.*", {"scheme": "fp8"}),
    ],
)
def test_export_stores_kept_mixtral_experts_under_their_own_names(name, keep, options, tmp_path):
    before = save_checkpoint(
        name, tmp_path / "source", torch.bfloat16 if options else torch.float32
    )
    result, after = quantize_source(tmp_path, keep=keep, **options)
    assert not any("other names" in note or "vLLM cannot" in note for note in result.notes)
    config = json.loads((tmp_path / "run/model/config.json").read_text())
    kept = [key for key in before if ".0.block_sparse_moe." in key]
    assert len(kept) == 7
    for key in kept:
        torch.testing.assert_close(after[key], before[key], atol=1e-6, rtol=1e-3)
        assert matches(key.removesuffix(".weight"), config["quantization_config"]["ignore"])


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("name", "keep"), [("mixtral", "*.0.mlp.experts*"), ("deepseek_v3", "*.experts.*")]
)
def test_export_names_the_unquantized_experts_that_stay_fused(name, keep, tmp_path):
    save_checkpoint(name, tmp_path / "source")
    result, _ = quantize_source(tmp_path, keep=keep)
    assert any("other names" in note and "experts.down_proj" in note for note in result.notes)
    assert any("vLLM cannot load" in note for note in result.notes) == (name == "mixtral")


@pytest.mark.parametrize("name", ["starcoder2", nightly("bloom"), nightly("opt")])
def test_export_stores_a_tied_embedding_under_its_own_name(name, tmp_path):
    tensors = save_checkpoint(name, tmp_path / "source")
    (embedding,) = (key for key in tensors if re.search(r"(embed_tokens|word_embeddings)\.", key))
    tensors["lm_head.weight"] = tensors.pop(embedding)
    save_file(tensors, tmp_path / "source/model.safetensors", {"format": "pt"})
    result, after = quantize_source(tmp_path)
    assert not any("other names" in note for note in result.notes)
    (stored,) = (key for key in after if key.endswith((embedding, "lm_head.weight")))
    assert stored != "lm_head.weight"
    assert torch.equal(after[stored], tensors["lm_head.weight"])


def test_export_of_a_state_dict_has_the_published_names(tmp_path):
    save_checkpoint("gpt_neox", tmp_path / "source")
    model = hf.AutoModelForCausalLM.from_pretrained(tmp_path / "source")
    torch.save(model.state_dict(), tmp_path / "model.pt")
    np.save(tmp_path / "ids.npy", IDS.numpy())
    options = {"text": str(tmp_path / "ids.npy"), "seq_len": 16, "out": tmp_path / "run"}
    options["model_config"] = tmp_path / "source/config.json"
    mlscale.run("quant.quantize", ckpt=tmp_path / "model.pt", quiet=True, **options)
    assert "embed_out.weight" in load_file(tmp_path / "run/model/model.safetensors")
