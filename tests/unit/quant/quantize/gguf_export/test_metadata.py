"""Settings of a GGUF input or export are kept, or the command is rejected."""

import shutil

import pytest
import torch
import transformers
from gguf_sources import CORPUS, make_backend, make_model, save_tokenizer
from matrix import nightly

import mlscale
from mlscale.quant.loading.gguf import read_gguf
from mlscale.quant.loading.gguf_config import restore_gguf_config_values
from mlscale.quant.loading.gguf_header import GgufHeader
from mlscale.quant.quantize.gguf import llama_cpp
from mlscale.quant.quantize.gguf.vocabulary import convert_tokenizer, write_vocabulary

pytestmark = pytest.mark.slow

gguf = pytest.importorskip("gguf")
pytest.importorskip("accelerate")


def write_gemma(path, architecture, num_layers, settings, **options):
    family = {"gemma2": "gemma2", "gemma3": "gemma3_text"}[architecture]
    model = make_model(family, num_hidden_layers=num_layers, head_dim=32)
    writer = gguf.GGUFWriter(path, architecture, **options)
    settings = settings | {"block_count": num_layers, "context_length": 512, "vocab_size": 704}
    settings |= {"embedding_length": 64, "feed_forward_length": 96}
    attention = {"head_count": 4, "head_count_kv": 2, "key_length": 32, "value_length": 32}
    attention |= {"layer_norm_rms_epsilon": 1e-6}
    add = {int: writer.add_uint32, float: writer.add_float32, str: writer.add_string}
    for key, value in (settings | {f"attention.{k}": v for k, v in attention.items()}).items():
        add[type(value)](f"{architecture}.{key}", value)
    writer.add_name("tiny")
    tokenizer = save_tokenizer(make_backend("gpt2"), path.parent / "tokenizer")
    write_vocabulary(writer, convert_tokenizer(tokenizer, model).vocabulary)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH[architecture.upper()], num_layers)
    for name, param in model.named_parameters():
        writer.add_tensor(names.get_name(name, (".weight",)), param.detach().numpy())
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


WINDOW = {"attention.sliding_window": 4}
SCALING = {"rope.scaling.type": "linear", "rope.scaling.factor": 8.0, "rope.freq_base": 500.0}


@pytest.mark.skipif(not shutil.which("llama-results"), reason="needs llama.cpp")
@pytest.mark.parametrize(
    ("architecture", "num_layers", "settings"),
    [
        ("gemma3", 6, WINDOW | SCALING),
        nightly("gemma3", 62, WINDOW | {"rope.freq_base_swa": 100.0}),
        nightly("gemma3", 2, SCALING | {"final_logit_softcapping": 2.0}),
        nightly("gemma2", 2, WINDOW | {"final_logit_softcapping": 2.0}),
    ],
)
def test_read_gguf_gives_the_logits_of_llama_cpp(architecture, num_layers, settings, tmp_path):
    write_gemma(tmp_path / "a.gguf", architecture, num_layers, settings)
    ids, expected = llama_cpp.compute_prompt_logits(tmp_path / "a.gguf", CORPUS[0])
    with torch.no_grad():
        actual = read_gguf(tmp_path / "a.gguf").model(ids[None]).logits[0]
    assert (actual - expected).norm() < 0.01 * expected.norm()


def test_rope_scaling_that_transformers_drops_is_rejected():
    header = GgufHeader("phi3", {}, {"phi3.rope.scaling.factor": 4.0}, 1)
    with pytest.raises(ValueError, match="RoPE scaling"):
        restore_gguf_config_values(transformers.Phi3Config(), header)


def test_each_part_of_a_split_file_is_rejected_as_split(tmp_path):
    write_gemma(tmp_path / "a.gguf", "gemma3", 1, WINDOW, split_max_tensors=8)
    for part in (1, 2):
        with pytest.raises(mlscale.UserError, match=f"part {part} of 2"):
            read_gguf(tmp_path / f"a-0000{part}-of-00002.gguf")


def test_export_keeps_sampling_and_is_not_split(tmp_path):
    model, base = make_model("qwen3", num_hidden_layers=1), tmp_path / "base"
    model.generation_config = transformers.GenerationConfig(do_sample=True, top_k=7, top_p=0.5)
    model.save_pretrained(base)

    def export(ckpt, name, **options):
        mlscale.run(
            "quant.quantize", ckpt=ckpt, out=tmp_path / name, format="gguf", seq_len=4, **options
        )
        return tmp_path / name / "model" / "model.gguf"

    with pytest.raises(mlscale.UserError, match="--shard-gb"):
        export(base, "shards", shard_gb=1e-5)
    fields = gguf.GGUFReader(export(export(base, "first"), "second")).fields
    sampling = {key: field.contents() for key, field in fields.items() if ".sampling." in key}
    assert sampling == {"general.sampling.top_k": 7, "general.sampling.top_p": 0.5}
