"""Tests that a template is matched exactly, or else rejected."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.streaming.tensor import materialize
from mlscale.quant.quantize.gguf.matrices import decode_weight, group_by_weight
from mlscale.quant.quantize.gguf.template import files
from mlscale.quant.quantize.gguf.template.contents import match_template
from mlscale.quant.quantize.gguf.template.matrices import MatrixMatcher
from mlscale.quant.quantize.gguf.template.metadata import check_metadata
from mlscale.quant.quantize.gguf.template.parameters import match_parameters
from mlscale.quant.quantize.gguf.tensor_errors import select_factor
from mlscale.quant.quantize.gguf.weights import Weight
from mlscale.quant.schemes.gptq import factor_hessian

pytestmark = pytest.mark.slow

gguf = pytest.importorskip("gguf")
from gguf_templates import convert_tensors, make_moe, save_checkpoint, write_template  # noqa: E402

ORDER = torch.randperm(64, generator=torch.Generator().manual_seed(0))
SCALES = torch.tensor([0.3, 2.5]).repeat_interleave(32)[:, None]
LAYOUTS = {
    "copied": lambda a, b: [b, a],
    "permuted rows": lambda a, b: [a[ORDER], b],
    "permuted columns": lambda a, b: [a[:, ORDER], b[ORDER][:, ORDER]],
    "fused": lambda a, b: [torch.stack([b, a], 1).flatten(0, 1)],
    "stacked halves": lambda a, b: [torch.stack([a, b])[:, start::2] for start in (0, 1)],
    "transposed heads": lambda a, b: [a.view(2, 32, 64).mT, b.view(4, 16, 64)],
    "scaled": lambda a, b: [a * SCALES, b],
}


def make_matcher():
    torch.manual_seed(0)
    weights = [Weight("linear", {name: nn.Linear(64, 64)}) for name in "ab"]
    weights[0].values[[3, 40]] = weights[0].values[7].clone()
    weights[1].values[[5, 6]] = 0
    return weights, MatrixMatcher(weights, torch.tensor([0.3, 1, 2.5]))


def match(template, model, saved=None):
    return match_template(template, model, saved or {}, lambda *_: None)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_file_and_model_get_the_same_quantized_values(layout: str, dtype) -> None:
    (weights, matcher), q4 = make_matcher(), gguf.GGMLQuantizationType.Q4_0
    originals = [tensor.contiguous() for tensor in LAYOUTS[layout](*(w.values for w in weights))]
    for tensor in originals:
        changed = tensor.clone()
        changed.view(-1)[-1] *= 1.1
        assert matcher.match("changed", changed.to(dtype)) is None
        assert matcher.match("scaled", (1.1 * tensor).to(dtype)) is None
    matrices = [matcher.match("matrix", tensor.to(dtype)) for tensor in originals]
    assert not any(is_free.any() for is_free in matcher.is_free.values())
    packed = {
        piece: torch.from_numpy(gguf.quantize(piece.values.contiguous().numpy(), q4))
        for matrix in matrices
        for piece in matrix.pieces
    }
    groups = group_by_weight(dict.fromkeys(matrices, "Q4_0"))
    decoded = LAYOUTS[layout](*(materialize(decode_weight(w, groups[w], packed)) for w in weights))
    for matrix, original, values in zip(matrices, originals, decoded, strict=True):
        expected = gguf.quantize(original.numpy(), q4)
        assert b"".join(matrix.to_tensor("Q4_0", packed).iter_bytes()) == expected.tobytes()
        torch.testing.assert_close(values, torch.from_numpy(gguf.dequantize(expected, q4)))


def test_permuted_columns_get_the_permuted_hessian() -> None:
    weights, matcher = make_matcher()
    (piece,) = matcher.match("matrix", weights[0].values[:, ORDER].contiguous()).pieces
    hessian = torch.randn(64, 200).cov()
    actual = select_factor(piece, factor_hessian(hessian))
    expected = factor_hessian(hessian[ORDER][:, ORDER])
    for name in ("order_I", "feedback_IS", "pivots_I", "diagonal_I"):
        torch.testing.assert_close(getattr(actual, name), getattr(expected, name))


@pytest.mark.parametrize(
    "change",
    [lambda x: x.view(-1)[-1].add_(0.01), lambda x: x.mul_(2), lambda x: x.add_(1)],
    ids=["one value", "doubled", "plus one"],
)
def test_a_change_to_any_tensor_is_rejected(change, tmp_path) -> None:
    model = make_moe(num_hidden_layers=1, attention_bias=True)
    template = files.open_template(write_template(tmp_path / "t.gguf", model))
    assert len(match(template, model).matrices) == 9
    for name, tensor in template.tensors.items():
        change(changed := materialize(tensor))
        with pytest.raises(UserError, match=f"the values of {name} are not in the checkpoint"):
            match(replace(template, tensors=template.tensors | {name: changed}), model)


@pytest.mark.parametrize(
    "name", ["token_embd", "blk.0.ffn_gate_inp", "blk.1.ffn_up_exps", "blk.1.attn_norm"]
)
def test_reordered_tokens_experts_and_features_are_rejected(name: str, tmp_path) -> None:
    tensors = convert_tensors(model := make_moe())
    tensors[f"{name}.weight"] = tensors[f"{name}.weight"].flip(0)
    with pytest.raises(UserError, match=name):
        match(files.open_template(write_template(tmp_path / "t", model, tensors=tensors)), model)


@pytest.mark.parametrize(
    ("omitted", "message"),
    [
        ("blk.1.", "checkpoint has 2"),
        ("output.", "head is tied"),
        ("blk.0.attn_q.b", "lacks .*bias"),
    ],
)
def test_parameters_that_the_template_lacks_are_rejected(omitted, message, tmp_path) -> None:
    model = make_moe(attention_bias=True)
    tensors = {k: v for k, v in convert_tensors(model).items() if not k.startswith(omitted)}
    with pytest.raises(UserError, match=message):
        match(files.open_template(write_template(tmp_path / "t", model, tensors=tensors)), model)


def test_a_tied_head_that_is_stored_twice_gets_its_own_weight(tmp_path) -> None:
    model = make_moe(tie_word_embeddings=True)
    embedding = model.get_input_embeddings()
    assert model.lm_head.weight is embedding.weight
    tensors = convert_tensors(model) | {"output.weight": embedding.weight.clone()}
    template = files.open_template(write_template(tmp_path / "t", model, tensors=tensors))
    names = {matrix.gguf_name for matrix in match(template, model).matrices}
    assert {"token_embd.weight", "output.weight"} <= names
    assert model.lm_head.weight.data_ptr() != embedding.weight.data_ptr()


def test_tensors_that_the_model_ignores_must_be_in_its_files(tmp_path) -> None:
    template = files.open_template(write_template(tmp_path / "t", model := make_moe()))
    saved, attention = model.state_dict(), model.model.layers[1].self_attn
    del attention.k_proj, attention.k_norm
    assert "that the model uses" in match(template, model, saved).copied["blk.1.attn_k.weight"]
    with pytest.raises(UserError, match=r"blk\.1\.attn_k\.weight"):
        match(template, model)


def test_only_explained_changes_to_small_tensors_are_accepted() -> None:
    from transformers.models.gemma3.modeling_gemma3 import Gemma3RMSNorm

    model = nn.ModuleDict({"gemma": Gemma3RMSNorm(8), "plain": nn.RMSNorm(8)})
    a, b, c, d = torch.randn(4, 8)
    ours = {"gemma.weight": a, "plain.weight": b, "A_log": c, "bias": d}
    theirs = {"a": a + 1, "b": b, "ssm_a": -c.exp(), "attn_q.bias": d[::2], "attn_k.bias": d[1::2]}
    assert match_parameters(model, theirs, ours, torch.ones(1)) == ([], [])
    remaining = match_parameters(model, theirs | {"a": a, "b": b + 1}, ours, torch.ones(1))
    assert remaining == (["a", "b"], ["gemma.weight", "plain.weight"])


def test_other_vocabularies_are_rejected_and_other_settings_reported(tmp_path) -> None:
    tokenizer = save_checkpoint(model := make_moe(), tmp_path)
    header = files.open_template(write_template(tmp_path / "t.gguf", model, tokenizer)).header
    assert check_metadata(header, model, tokenizer) == []
    for key, message in (("tokens", "token 0 of its"), ("merges", "BPE merges")):
        arrays = {f"tokenizer.ggml.{key}": header.arrays[f"tokenizer.ggml.{key}"][::-1]}
        with pytest.raises(UserError, match=message):
            check_metadata(replace(header, arrays=header.arrays | arrays), model, tokenizer)
    model.config.rope_parameters["rope_theta"], tokenizer.chat_template = 500.0, "{{ messages }}"
    (note,) = check_metadata(header, model, tokenizer)
    assert note.endswith("rope.freq_base is 10000, not 500; the chat template")
    tokenizer.add_tokens(["<tool>"])
    with pytest.raises(UserError, match="that of the checkpoint is '<tool>'"):
        check_metadata(header, model, tokenizer)


@pytest.mark.parametrize("prefix", ["hf:owner/name@v1:", "owner/name@v1:", "hf:owner/name@v1/"])
def test_all_parts_are_downloaded_from_the_hub(prefix: str, tmp_path, monkeypatch) -> None:
    (tmp_path / "F16").mkdir()
    write_template(tmp_path / "F16/t.gguf", make_moe(), split_max_tensors=20)
    parts, requests = [f"F16/t-0000{index}-of-00002.gguf" for index in (1, 2)], []

    def download(repository, *, revision, allow_patterns, **_):
        requests.append((repository, revision, allow_patterns))
        return tmp_path

    listing = SimpleNamespace(siblings=[SimpleNamespace(rfilename=part) for part in parts])
    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    monkeypatch.setattr("huggingface_hub.model_info", lambda *_, **__: listing)
    assert len(files.open_template(prefix + parts[1]).tensors) == 27
    assert requests == [("owner/name", "v1", parts)]
    with pytest.raises(UserError, match="owner/name@v1 has no file other"):
        files.open_template(prefix + "other.gguf")


def test_unusable_files_are_rejected(tmp_path) -> None:
    model = make_moe()
    data = Path(write_template(tmp_path / "whole.gguf", model)).read_bytes()
    write_template(tmp_path / "q8.gguf", model, type_name="Q8_0")
    write_template(tmp_path / "mmproj.gguf", model, tensors={"v.bias": torch.ones(8)})
    write_template(tmp_path / "t.gguf", model, split_max_tensors=20)
    (tmp_path / "t-00002-of-00002.gguf").rename(tmp_path / "renamed.gguf")
    (tmp_path / "short.gguf").write_bytes(data[:-100])
    (tmp_path / "empty.gguf").touch()
    messages = {
        "q8": "already quantized",
        "mmproj": "not a language model",
        "t-00001-of-00002": "part 2 of 2 of the template is missing",
        "renamed": "does not match its place",
        "short": "truncated",
        "empty": "not a GGUF file",
        "absent": "not found",
    }
    for name, message in messages.items():
        with pytest.raises(UserError, match=message):
            files.open_template(str(tmp_path / f"{name}.gguf"))
