"""A GGUF export tokenizes, stops, scores and is licensed like its source, or says otherwise."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
import torch
import transformers
from gguf_sources import BOS, CORPUS, EOS, TEXTS, make_backend, make_model, save_tokenizer
from matrix import nightly
from tokenizers import Regex, normalizers, pre_tokenizers, processors

import mlscale
from mlscale.quant.loading.gguf_header import read_gguf_header
from mlscale.quant.loading.gguf_vocabulary import build_tokenizer_backend, read_vocabulary
from mlscale.quant.quantize.gguf import llama_cpp
from mlscale.quant.quantize.gguf.writer import write_gguf

pytestmark = pytest.mark.slow

gguf = pytest.importorskip("gguf")
pytest.importorskip("accelerate")

HAS_LLAMA_CPP = bool(shutil.which("llama-tokenize"))
requires_llama_cpp = pytest.mark.skipif(not HAS_LLAMA_CPP, reason="llama.cpp is not on PATH")
OUTPUT = Path("run/model/model.gguf")
CARD = "---\nlicense: other\nlicense_name: mine\nauthor: Ada\nbase_model: [org/base, /a/b]\n---\n"


@pytest.fixture(autouse=True)
def work_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("text.txt").write_text("\n".join(CORPUS), encoding="utf-8")


def save_source(backend, family="llama", **settings):
    """Save a checkpoint, and its F16 file as `f16/model.gguf`."""
    model = make_model(family, num_hidden_layers=1, **settings).half().float()
    model.save_pretrained("base")
    write_gguf(Path("f16"), model, save_tokenizer(backend, Path("base")), "w8a8", ())
    return model


def edit_file(values, tensors=None):
    """Copy the F16 file with other metadata and tensors. None deletes one."""
    reader = gguf.GGUFReader("f16/model.gguf")
    writer = gguf.GGUFWriter("edited.gguf", reader.fields["general.architecture"].contents())
    for key, field in reader.fields.items():
        if not key.startswith(("GGUF.", "general.architecture")) and key not in values:
            writer.add_key_value(key, field.contents(), *field.types)
    add = {bool: writer.add_bool, int: writer.add_uint32, str: writer.add_string}
    for key, value in values.items():
        if value is not None:
            add.get(type(value), writer.add_array)(key, value)
    for name, data in ({item.name: item.data for item in reader.tensors} | (tensors or {})).items():
        if data is not None:
            writer.add_tensor(name, data)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return "edited.gguf"


def export(**options):
    defaults = {"ckpt": "base", "format": "gguf", "text": "text.txt", "num_sequences": 2}
    defaults |= {"seq_len": 16, "report": False, "quiet": True, "out": "run", "overwrite": True}
    return mlscale.run("quant.quantize", **(defaults | options))


def list_warnings(result):
    return [note for note in result.notes if "WARNING" in note]


FAULTS = {
    "no pre-tokenizer": ("qwen2", {"pre": None}),
    "wrong pre-tokenizer": ("smollm", {"pre": "llama-bpe"}),
    "no BOS": ("llama3", {"add_bos_token": False}),
    "wrong BOS": ("llama3", {"bos_token_id": 0}),
    "extra BOS and EOS": ("gpt2", {"add_bos_token": True, "add_eos_token": True}),
    "default BOS": ("sentencepiece-no-prefix", {"add_bos_token": None, "add_space_prefix": None}),
    "no space prefix": ("sentencepiece", {"add_space_prefix": False}),
}
CI_FAULTS = {("no pre-tokenizer", False), ("no BOS", True), ("wrong pre-tokenizer", True)}


@pytest.mark.parametrize(
    ("fault", "in_llama_cpp"),
    [
        (pytest.param if (fault, flag) in CI_FAULTS else nightly)(fault, flag)
        for fault in FAULTS
        for flag in (False, True)
    ],
)
def test_template_tokenizer_is_corrected(fault, in_llama_cpp, monkeypatch):
    if in_llama_cpp and not HAS_LLAMA_CPP:
        pytest.skip("llama.cpp is not on PATH")
    style, values = FAULTS[fault]
    save_source(source := make_backend(style))
    template = edit_file({f"tokenizer.ggml.{key}": value for key, value in values.items()})
    with monkeypatch.context() as patch:
        if not in_llama_cpp:
            patch.setenv("PATH", "")
        result = export(gguf_template=template)
    assert list_warnings(result) == []
    assert any("corrected the template" in note for note in result.notes)
    stored = build_tokenizer_backend(read_vocabulary(read_gguf_header(OUTPUT)))
    for text in TEXTS[:-1]:
        actual = llama_cpp.tokenize(OUTPUT, text) if HAS_LLAMA_CPP else stored.encode(text).ids
        assert actual == source.encode(text).ids


@pytest.mark.parametrize("change", ["normalizer", nightly("pre-tokenizer")])
def test_template_tokenizer_that_cannot_be_corrected_gets_a_warning(change):
    save_source(source := make_backend("gpt2"))
    if change == "normalizer":
        source.normalizer = normalizers.Lowercase()
    else:
        steps = [pre_tokenizers.Split(Regex("."), "isolated"), source.pre_tokenizer[0]]
        source.pre_tokenizer = pre_tokenizers.Sequence(steps)
    save_tokenizer(source, Path("base"))
    result = export(gguf_template="f16/model.gguf")
    (warning,) = list_warnings(result)
    assert "other token IDs" in warning
    assert "token IDs in llama.cpp" not in result.tables["verification"]["gguf"]["checks"]


def save_source_that_appends_eos(style="gpt2", template="$A EOS"):
    source = make_backend(style)
    source.post_processor = processors.TemplateProcessing(
        single=template, special_tokens=[("BOS", BOS), ("EOS", EOS)]
    )
    save_source(source)
    return source


def get_export_options(template_values):
    return {} if template_values is None else {"gguf_template": edit_file(template_values)}


@pytest.mark.parametrize(
    ("style", "processor", "template_values"),
    [
        ("gpt2", "$A EOS", None),
        ("sentencepiece", "BOS $A EOS", {"tokenizer.ggml.add_eos_token": True}),
        nightly("sentencepiece", "BOS $A EOS", None),
        nightly("gpt2", "$A EOS", {"tokenizer.ggml.add_eos_token": None}),
    ],
)
def test_generative_export_never_appends_eos(style, processor, template_values):
    source = save_source_that_appends_eos(style, processor)
    result = export(**get_export_options(template_values))
    assert list_warnings(result) == []
    assert sum("add_eos_token" in note for note in result.notes) == 1
    stored = build_tokenizer_backend(read_vocabulary(read_gguf_header(OUTPUT)))
    assert [*stored.encode("the cat").ids, EOS] == source.encode("the cat").ids
    if program := shutil.which("llama-completion"):
        arguments = ["-m", str(OUTPUT), "-p", "the", "-n", "1", "-t", "1", "-no-cnv", "--no-repack"]
        subprocess.run([program, *arguments], stdin=subprocess.DEVNULL, check=True)


def test_template_with_a_pooling_type_appends_eos():
    save_source_that_appends_eos()
    result = export(**get_export_options({"llama.pooling_type": 3}))
    assert read_vocabulary(read_gguf_header(OUTPUT)).add_eos
    assert not any("cannot generate" in note for note in result.notes)


def test_stop_tokens_and_token_types_reach_the_file_and_its_own_export():
    source = make_backend("gpt2")
    source.add_special_tokens(["<a>", "<b>", "<c>"])
    stop_ids = [source.token_to_id(token) for token in ("<a>", "<b>", "<c>")]
    save_source(source)
    transformers.GenerationConfig(eos_token_id=[EOS, *stop_ids]).save_pretrained("base")
    types = read_gguf_header(Path("f16/model.gguf")).arrays["tokenizer.ggml.token_type"]
    wrong_types = [1 if index in stop_ids else kind for index, kind in enumerate(types)]
    result = export(gguf_template=edit_file({"tokenizer.ggml.token_type": wrong_types}))
    (warning,) = list_warnings(result)
    assert warning.endswith("may not stop generating at <c>")
    export(ckpt="run", out="second")
    for path in (OUTPUT, Path("second/model/model.gguf")):
        vocabulary = read_vocabulary(read_gguf_header(path))
        assert [vocabulary.special_ids[role] for role in ("eot", "eom")] == stop_ids[:2]
        assert vocabulary.token_types == types
    export(ckpt="run", out="third", format="mlscale")
    settings = transformers.GenerationConfig.from_pretrained("third/model")
    assert settings.eos_token_id == [EOS, *stop_ids[:2]]


@pytest.mark.parametrize(
    "options", [{}, nightly({"gguf_size": "Q8_0"}), nightly({"gguf_template": "f16/model.gguf"})]
)
def test_model_card_and_license_file_reach_the_export(options):
    save_source(make_backend("gpt2"))
    Path("base/README.md").write_text(CARD)
    Path("base/LICENSE.txt").write_text("terms")
    export(**options)
    metadata = read_gguf_header(OUTPUT).metadata
    expected = {"license": "other", "license.name": "mine", "author": "Ada", "base_model.count": 1}
    assert {key: metadata[f"general.{key}"] for key in expected} == expected
    assert metadata["general.base_model.0.repo_url"].endswith("/org/base")
    assert (OUTPUT.parent / "LICENSE.txt").read_text() == "terms"
    Path("base/README.md").write_text("---\nlicense: [\n---\n")
    assert "README.md" in list_warnings(export(**options))[0]


def test_each_key_of_a_gguf_input_is_kept_or_named():
    save_source(make_backend("gpt2"))
    kept = {"general.name": "Tiny", "general.license": "mit", "general.tags": ["a", "b"]}
    kept |= {"general.base_model.count": 1, "tokenizer.ggml.fim_pre_token_id": 3}
    dropped = {"general.quantized_by": "me", **{f"custom.{index}": index for index in range(6)}}
    notes = export(ckpt=edit_file(kept | dropped)).notes
    header = read_gguf_header(OUTPUT)
    assert kept.items() <= (header.metadata | header.arrays).items()
    assert any(note.endswith(f"GGUF input: {', '.join(dropped)}") for note in notes)
    export(ckpt="edited.gguf", format="mlscale")
    source = json.loads(Path("run/model/mlscale_quant.json").read_text())["source"]
    assert source["metadata"]["general.license"] == "mit"


@pytest.mark.nightly
@pytest.mark.skipif(not shutil.which("llama-embedding"), reason="needs llama-embedding")
@pytest.mark.parametrize("is_tied", [True, False])
def test_reranker_template_is_checked_by_its_scores(is_tied, monkeypatch):
    def write_template(rows):
        values = {"qwen3.pooling_type": 4, "qwen3.classifier.output_labels": ["y", "n"]}
        head = model.lm_head.weight.detach()[rows].half().numpy()
        return edit_file(values, {"cls.output.weight": head, "output.weight": None})

    source = make_backend("qwen2")
    model = save_source(source, "qwen3", tie_word_embeddings=is_tied, head_dim=16)
    rows = [source.token_to_id(token) for token in "yn"]
    with pytest.raises(mlscale.UserError, match="row 0 of its reranker head"):
        export(gguf_template=write_template(rows[::-1]))
    options = {"gguf_template": write_template(rows), "scheme": "gptq", "gguf_type": "Q8_0"}
    result = export(**options)
    assert "reranker scores in llama.cpp" in result.tables["verification"]["gguf"]["checks"]
    assert list_warnings(result) == []
    with torch.no_grad():
        logits = model(torch.tensor([source.encode("the cat sat").ids])).logits[0, -1]
    scores = llama_cpp.compute_embeddings(OUTPUT, ["the cat sat"], "rank", print)
    torch.testing.assert_close(scores[0], logits[rows].softmax(0), atol=0.03, rtol=0)

    def swap_labels(path, *args, compute=llama_cpp.compute_embeddings):
        scores = compute(path, *args)
        return scores[:, [1, 0]] if path.name == OUTPUT.name else scores

    monkeypatch.setattr(llama_cpp, "compute_embeddings", swap_labels)
    with pytest.raises(mlscale.WorkFailed, match="relative error"):
        export(**options)
