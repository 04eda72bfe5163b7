"""GGUF exports of embedding models, with sentence-transformers as the oracle."""

import shutil
from pathlib import Path

import pytest
import torch
from gguf_sources import CORPUS, EOS, make_backend, make_model, save_tokenizer
from matrix import nightly
from tokenizers import decoders, processors

import mlscale
from mlscale.quant.loading.gguf_header import read_gguf_header
from mlscale.quant.quantize.gguf import embeddings, llama_cpp
from mlscale.quant.quantize.gguf.writer import write_gguf

pytestmark = pytest.mark.slow
pytest.importorskip("gguf")
pytest.importorskip("accelerate")
requires_llama_cpp = pytest.mark.skipif(
    not shutil.which("llama-embedding"), reason="llama.cpp is not on PATH"
)
OUTPUT = Path("run/model/model.gguf")
TEXTS = ["the cat sat on the mat", "In 2024 the Rain fell"]


@pytest.fixture(autouse=True)
def work_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("text.txt").write_text("\n".join(CORPUS), encoding="utf-8")


def save_backbone(family, chat_template=None):
    backend = make_backend("qwen2")
    backend.decoder = decoders.ByteLevel()
    backend.post_processor = processors.TemplateProcessing(
        single="$A </s>", special_tokens=[("</s>", EOS)]
    )
    model = make_model(family, num_hidden_layers=1).base_model.half().float()
    model.save_pretrained("backbone")
    return model, save_tokenizer(
        backend, Path("backbone"), pad_token="<unk>", chat_template=chat_template
    )


def save_embedder(family, mode, *names, include_prompt=True, chat_template=None, **options):
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.sentence_transformer import modules

    model, tokenizer = save_backbone(family, chat_template)
    write_gguf(Path("f16"), model, tokenizer, "w8a8", ())
    arguments = {"Dense": (64, 8), "LayerNorm": (64,), "Normalize": ()}
    stages = [
        modules.Transformer("backbone"),
        modules.Pooling(64, mode, include_prompt=include_prompt),
        *(getattr(modules, name)(*arguments[name]) for name in names),
    ]
    embedder = SentenceTransformer(modules=stages, device="cpu", **options)
    embedder.save("base", create_model_card=False)
    return embedder


def export(**options):
    defaults = {"ckpt": "base", "format": "gguf", "text": "text.txt", "num_sequences": 2}
    defaults |= {"seq_len": 16, "report": False, "quiet": True, "out": "run", "overwrite": True}
    return mlscale.run("quant.quantize", **(defaults | options))


@requires_llama_cpp
@pytest.mark.parametrize(
    ("family", "mode", "options"),
    [
        ("qwen3", "lasttoken", {}),
        ("llama", "mean", {"gguf_template": "f16/model.gguf", "target_kl": 1e-3}),
        nightly("llama", "lasttoken", {"gguf_size": "Q8_0"}),
        nightly("qwen2", "cls", {"gguf_type": "Q8_0", "scheme": "gptq"}),
        nightly("mistral", "mean", {"scheme": "w4-group"}),
        nightly("gpt2", "mean", {}),
    ],
)
def test_export_has_the_embeddings_of_sentence_transformers(family, mode, options):
    embedder = save_embedder(family, mode, "Normalize")
    result = export(**options)
    assert "embeddings in llama.cpp" in result.tables["verification"]["gguf"]["checks"]
    actual = torch.nn.functional.normalize(llama_cpp.compute_embeddings(OUTPUT, TEXTS, None, print))
    expected = embedder.encode(TEXTS, convert_to_tensor=True)
    reported = result.tables["model"]["quantization_error"] ** 0.5
    assert (actual - expected).norm() / expected.norm() < 3 * reported + 0.01


@requires_llama_cpp
def test_verification_detects_another_pooling(monkeypatch):
    save_embedder("qwen3", "lasttoken")
    monkeypatch.setitem(embeddings.POOLING_NAMES, "lasttoken", "mean")
    with pytest.raises(mlscale.WorkFailed, match=r"embeddings in llama\.cpp"):
        export()


@requires_llama_cpp
def test_backbone_without_modules_gets_no_pooling():
    save_backbone("llama")
    result = export(ckpt="backbone")
    checks = result.tables["verification"]["gguf"]["checks"]
    assert {"embeddings in llama.cpp", "hidden states in transformers"} <= set(checks)
    metadata = read_gguf_header(OUTPUT).metadata
    assert "llama.pooling_type" not in metadata
    assert metadata["tokenizer.ggml.add_eos_token"]


@pytest.mark.nightly
def test_export_of_an_export_keeps_the_pooling():
    save_embedder("qwen3", "lasttoken", prompts={"query": "Find: "}, default_prompt_name="query")
    assert any("'Find: TEXT'" in note for note in export(out="first").notes)
    export(ckpt="first")
    assert read_gguf_header(OUTPUT).metadata["qwen3.pooling_type"] == 3


@pytest.mark.parametrize(
    ("arguments", "settings", "expected"),
    [
        (("mean", "Dense"), {}, "modules Dense"),
        (("max",), {}, "mode max"),
        nightly(("mean", "Normalize", "LayerNorm"), {}, "modules LayerNorm"),
        nightly((("mean", "cls"),), {}, "mode .*mean.*cls"),
        nightly(("mean",), {"include_prompt": False}, "excludes the prompt"),
        nightly(("mean",), {"truncate_dim": 8}, "truncate_dim"),
    ],
)
def test_module_that_gguf_cannot_hold_is_rejected(arguments, settings, expected):
    save_embedder("llama", *arguments, **settings)
    for options in ({}, {"gguf_template": "f16/model.gguf"}):
        with pytest.raises(mlscale.UserError, match=f"cannot hold .*{expected}"):
            export(**options)


@pytest.mark.nightly
@requires_llama_cpp
def test_chat_template_of_the_modules_is_named_and_verified():
    save_embedder("qwen3", "lasttoken", chat_template="<s>user\n{{ messages[0].content }}\n</s>")
    result = export()
    assert any(repr("<s>user\nTEXT\n") in note for note in result.notes)
    assert "embeddings in llama.cpp" in result.tables["verification"]["gguf"]["checks"]


@pytest.mark.nightly
def test_module_that_changes_the_text_is_rejected():
    save_embedder("llama", "mean")
    Path("base/sentence_bert_config.json").write_text('{"do_lower_case": true}')
    with pytest.raises(mlscale.UserError, match="lowercasing"):
        export()


@pytest.mark.nightly
def test_reranker_needs_a_template_with_its_head():
    from sentence_transformers import CrossEncoder

    make_model("qwen3", num_hidden_layers=1).save_pretrained("lm")
    backend = make_backend("qwen2")
    backend.add_tokens(["yes", "no"])
    save_tokenizer(backend, Path("lm"), pad_token="<unk>")
    CrossEncoder("lm", device="cpu").save("base", create_model_card=False)
    with pytest.raises(mlscale.UserError, match="modules LogitScore"):
        export()
