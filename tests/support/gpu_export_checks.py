"""Exports on a wrapped GPU, which test_gpu_exports.py runs in a process of their own.

Usage: python gpu_export_checks.py CHECK ARGUMENTS
"""

import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
import wrapped_gpu

import mlscale
from mlscale.quant.calibration import sampling
from mlscale.quant.calibration.decoder_targets import add_generated_targets
from mlscale.quant.planning.placement import move_model
from mlscale.quant.planning.workload import ModelSize
from mlscale.quant.runtime import save, standalone
from mlscale.quant.schemes.ggml import scales
from mlscale.quant.schemes.ggml.block_types import BLOCK_TYPES

SIZES = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "vocab_size": 40}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 2}


def save_model(architecture):
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(architecture, **SIZES, num_local_experts=2)
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained("model")
    np.save("ids.npy", np.random.default_rng(0).integers(0, 40, 256))
    return model.num_parameters()


def export(device, **options):
    data = {"text": "ids.npy", "num_sequences": 2, "num_eval_sequences": 1, "seq_len": 40}
    settings = {"out": device, "device": device, "quiet": True, "report": False}
    return mlscale.run("quant.quantize", ckpt="model", **data, **settings, **options)


def read_weights(device):
    files = Path(device, "model").glob("*")
    return {
        path.name: path.read_bytes() for path in files if path.suffix in (".safetensors", ".gguf")
    }


def check_export(architecture, scheme, export_format, placement):
    """The GPU writes the CPU's files, and the host computes on none of their weights."""
    num_weights = save_model(architecture)
    expected = export("cpu", scheme=scheme, format=export_format)
    if placement == "held":
        ModelSize.estimate_resident_bytes = lambda *_: 10**15
    gpu = wrapped_gpu.install(10**10)
    result = export("cuda", scheme=scheme, format=export_format)
    assert read_weights("cuda") == read_weights("cpu") != {}
    assert result.metrics["kl"].value == pytest.approx(expected.metrics["kl"].value, rel=0.01)
    assert any("the GPU holds" in note for note in result.notes) == (placement == "held")
    if placement == "loaded":
        statuses = [
            [row["status"], row.get("first_call")]
            for row in result.tables["verification"]["loaders"]
        ]
        assert statuses == [
            [row["status"], row.get("first_call")]
            for row in expected.tables["verification"]["loaders"]
        ]
    del gpu.host_numel["aten.empty.memory_format"]  # the layers of a model that is being built
    assert gpu.host_numel.total() < num_weights / 4, gpu.host_numel


def check_changed_file():
    save_model("llama")
    write, name = save.write_safetensors, "model.layers.1.self_attn.v_proj.weight"

    def write_changed(path, tensors, metadata):
        codes = tensors[name].cpu()
        codes[0, 0] ^= 1
        write(path, tensors | {name: codes}, metadata)

    save.write_safetensors = write_changed
    wrapped_gpu.install(10**10)
    with pytest.raises(mlscale.WorkFailed, match=r"by transformers.*v_proj\.weight"):
        export("cuda", scheme="w8a8")


def check_standalone_activations():
    """The loader in an export rounds activations as on the CPU, also those between two levels."""
    x = torch.randn(64, 256, generator=torch.Generator().manual_seed(0)).bfloat16().float()
    functions = (standalone.fake_quantize_rows, standalone.fake_quantize_fp8)
    expected = [function(x) for function in functions]
    wrapped_gpu.install(10**10)
    for function, on_cpu in zip(functions, expected, strict=True):
        assert torch.equal(function(x.to("cuda")).cpu(), on_cpu)


def check_gguf_factors():
    """A block's factor that lies halfway between two float16 values is rounded as on the CPU."""
    halfway_O = 1 + (torch.arange(1024) + 0.5) / 1024
    values_GO = (63 * halfway_O).repeat(8, 1)  # 63 is the largest multiplier of Q4_K
    wrapped_gpu.install(10**10)
    factor_BO, _ = scales._factorize(values_GO.to("cuda"), BLOCK_TYPES["Q4_K"])
    assert torch.equal(factor_BO.cpu()[0], halfway_O.half().float())


def check_generated_data():
    """A model that generates its own calibration data gets the tokens of the CPU."""
    torch.manual_seed(0)
    llama = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES)).eval()
    sizes = {"d_model": 16, "d_ff": 16, "d_kv": 8, "num_layers": 1, "num_heads": 2}
    config = transformers.T5Config(**sizes, vocab_size=40, decoder_start_token_id=0)
    t5 = transformers.T5ForConditionalGeneration(config).eval()

    def generate():
        examples = add_generated_targets(sampling.sample_sequences(llama, 2, 6, seed=0), t5)
        return [{key: ids.tolist() for key, ids in item.items()} for item in examples.inputs]

    expected = generate()
    wrapped_gpu.install(10**10)
    seed_rngs = sampling.seed_torch_rngs
    sampling.seed_torch_rngs = lambda seed, _: seed_rngs(seed)  # this GPU has no generator
    move_model(llama, "cuda")
    move_model(t5, "cuda")
    torch.multinomial = lambda p, *args, draw=torch.multinomial, **kwargs: (
        draw(p, *args, **kwargs) if p.is_cpu else p.argmax(1, keepdim=True)  # another generator
    )
    assert generate() == expected


if __name__ == "__main__":
    globals()[f"check_{sys.argv[1]}"](*sys.argv[2:])
