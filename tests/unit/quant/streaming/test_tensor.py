"""`LazyTensor` and its files, compared with ordinary tensors and the safetensors library."""

import random

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.nn import functional as F
from torch_features import LEGACY_FORMAT_NEEDS_TRUST, requires_file_offsets

from mlscale.core.errors import WorkFailed
from mlscale.core.streaming import chunked, deferral, files, sources
from mlscale.core.streaming import tensor as lazy
from mlscale.core.streaming.files import read_safetensors_lazily, write_safetensors
from mlscale.core.streaming.product_cache import cache_products
from mlscale.core.streaming.tensor import LazyTensor, defer_operations, materialize, update_
from mlscale.quant.loading.pickled import read_pickled_weights


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(sources, "CPU_CONVERSION_CHUNK_NUMEL", 7)
    monkeypatch.setattr(files, "READ_CHUNK_NUMEL", 20)
    monkeypatch.setattr(deferral, "MIN_CONCATENATED_RANGE_NUMEL", 2)


@pytest.fixture
def store(tmp_path):
    """Return a function that saves a tensor and returns it as a lazy tensor."""

    def save(tensor):
        path = tmp_path / f"{len(list(tmp_path.iterdir()))}.safetensors"
        save_file({"w": tensor}, path)
        return read_safetensors_lazily(path)[0]["w"]

    return save


@pytest.fixture
def read_sizes(monkeypatch):
    """The size in bytes of every read from a weights file."""
    sizes, read_into = [], files.WeightsReader.read_into

    def record(reader, buffer, offset):
        sizes.append(len(buffer))
        read_into(reader, buffer, offset)

    monkeypatch.setattr(files.WeightsReader, "read_into", record)
    return sizes


OPERATIONS = (
    lambda x: x.T,
    lambda x: x[len(x) // 3 :],
    lambda x: x[:, ::2],
    lambda x: x.chunk(2, dim=1)[-1],
    lambda x: x.reshape(x.shape[1], -1),
    lambda x: x.contiguous(),
    lambda x: x.clone(),
    lambda x: x.half().float(),
    lambda x: x * 2 + 1,
    lambda x: torch.cat((x, x + 1)),
    lambda x: torch.cat((x, x), dim=1),
    lambda x: torch.stack((x + 1, x))[1],
    lambda x: F.pad(x, (0, 1)),
    lambda x: x.contiguous().view(torch.int32).view(torch.float32).clone(),
    lambda x: x.mul_(torch.arange(float(x.shape[1]))),
    lambda x: x[-1:].add_(1),
    lambda x: x.copy_(x.flip(0)),
    lambda x: (update_(x, torch.neg), x)[1],
)


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
@pytest.mark.parametrize("deferred", [False, True])
def test_random_operation_sequences_match_ordinary_tensors(store, mode, deferred):
    rng, stored = random.Random(0), store(torch.arange(48.0).view(6, 8).bfloat16())
    for _ in range(40):
        expected, actual = [materialize(stored).float()], [stored.float()]
        with mode(), defer_operations(enabled=deferred):
            for operation in rng.choices(OPERATIONS, k=4):
                index = rng.randrange(len(expected))
                expected.append(operation(expected[index]))
                actual.append(operation(actual[index]))
        # Earlier tensors must also see the in-place changes to their views, and no others.
        for result, reference in zip(actual, expected, strict=True):
            assert torch.equal(materialize(result), reference)
            assert isinstance(result, LazyTensor) or not deferred


def test_slice_of_stacked_tensors_reads_only_its_part(store, read_sizes):
    with defer_operations():
        parts = [
            torch.stack([store(torch.full((4, 8), 1.0 + i + j)) for i in range(3)]) for j in (0, 5)
        ]
        fused = torch.cat(parts, dim=1)
    assert not read_sizes
    assert materialize(fused[2])[:, 0].tolist() == [3] * 4 + [8] * 4
    assert sum(read_sizes) == 2 * 4 * 8 * 4


def test_backward_pass_rereads_weight_instead_of_saving_it(store, read_sizes):
    w_OI, x_TI = torch.randn(5, 4), torch.randn(3, 4, requires_grad=True)
    output = F.linear(x_TI, store(w_OI)).sum()
    assert read_sizes == [80]
    output.backward()
    assert read_sizes == [80, 80]
    torch.testing.assert_close(x_TI.grad, w_OI.sum(0).expand(3, 4))


def test_large_weights_are_read_in_chunks(store, read_sizes, monkeypatch):
    monkeypatch.setattr(lazy, "MAX_UNCHUNKED_NUMEL", 10)
    monkeypatch.setattr(chunked, "MATMUL_CHUNK_NUMEL", 12)
    monkeypatch.setattr(chunked, "SMALL_MATMUL_CHUNK_NUMEL", 12)
    w_OI, bias_O, ids = torch.randn(11, 4), torch.randn(11), torch.tensor([[10, 0], [3, 10]])
    results = []
    for weight in (w_OI, store(w_OI)):
        x_BTI = F.embedding(ids, weight).requires_grad_()
        y_BTO = F.linear(x_BTI, weight, bias_O)
        results.append((x_BTI, y_BTO, *torch.autograd.grad(y_BTO.square().sum(), x_BTI)))
    torch.testing.assert_close(*results)
    assert torch.equal(store(w_OI), w_OI)
    assert not torch.equal(store(w_OI), w_OI.index_fill(0, torch.tensor([10]), 0))
    assert max(read_sizes) == 48


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
def test_small_chunks_are_used_only_where_allowed(store, read_sizes, monkeypatch, mode):
    monkeypatch.setattr(chunked, "SMALL_MATMUL_CHUNK_NUMEL", 12)
    w_OI, bias_O, x_BTI = torch.randn(11, 4), torch.randn(11), torch.randn(2, 3, 4)
    with mode():
        F.linear(x_BTI, store(w_OI), bias_O)
        assert read_sizes == [176]
        with chunked.allow_small_chunks():
            actual = F.linear(x_BTI, store(w_OI), bias_O), x_BTI @ store(w_OI.T.contiguous())
    torch.testing.assert_close(actual, (F.linear(x_BTI, w_OI, bias_O), x_BTI @ w_OI.T))
    assert (sum(read_sizes[1:]), max(read_sizes[1:])) == (2 * 176, 48)


def test_every_e4m3_value_converts_to_the_same_bits_as_in_torch():
    for value in torch.arange(256, dtype=torch.uint8).view(torch.float8_e4m3fn).split(1):
        actual = sources.convert_values(value, torch.float32)
        assert torch.equal(actual.view(torch.int32), value.float().view(torch.int32))


def test_chunks_read_a_reinterpreted_or_computed_weight_once(store, read_sizes, monkeypatch):
    monkeypatch.setattr(chunked, "SMALL_MATMUL_CHUNK_NUMEL", 12)
    codes = torch.arange(-24, 24, dtype=torch.int8).view(8, 6)
    assert chunked.are_equal_in_chunks(store(codes)[2:].view(torch.uint8), codes[2:].byte())
    assert read_sizes == [12, 12, 12]
    with defer_operations():
        computed = store(codes).abs()
    assert chunked.are_equal_in_chunks(computed, codes.abs())
    assert read_sizes[3:] == [48]


def test_chunks_of_a_view_have_its_values_and_share_one_buffer(store):
    values = torch.randn(23, 2, 3).bfloat16()
    chunks = [(x, x.clone()) for x in files.iter_chunks(store(values).float()[4:])]
    assert torch.equal(torch.cat([copy for _, copy in chunks]), values[4:].float())
    assert (len(chunks), len({chunk.data_ptr() for chunk, _ in chunks})) == (7, 1)


def test_product_cache_skips_only_an_identical_multiplication(store, read_sizes, monkeypatch):
    monkeypatch.setattr(chunked, "SMALL_MATMUL_CHUNK_NUMEL", 12)
    w_OI, x_TI = torch.randn(8, 8), torch.randn(3, 8)
    stored_OI = store(w_OI)

    def is_read(x_TI, lazy_OI, expected_OI):
        read_sizes.clear()
        y_TO = F.linear(x_TI, lazy_OI)
        torch.testing.assert_close(y_TO, x_TI @ expected_OI.T)
        y_TO.zero_()
        return bool(read_sizes)

    with chunked.allow_small_chunks(), cache_products(2 * 3 * 8 * 4):
        assert [is_read(x_TI, stored_OI, w_OI) for _ in range(3)] == [True, False, False]
        assert is_read(x_TI.nextafter(x_TI + 1), stored_OI, w_OI)
        # The cache is now full.
        assert [is_read(x_TI, stored_OI.T, w_OI.T) for _ in range(2)] == [True, True]
        assert is_read(x_TI, stored_OI.copy_(store(2 * w_OI)), 2 * w_OI)


def test_rows_of_a_dequantized_weight_read_only_their_codes(store, read_sizes):
    codes_OI, scale_O1 = torch.arange(48, dtype=torch.int8).view(8, 6), torch.rand(8, 1)
    with defer_operations():
        w_OI = store(codes_OI).float() * scale_O1 - torch.arange(6.0)
    assert torch.equal(materialize(w_OI[3:5]), (codes_OI * scale_O1 - torch.arange(6.0))[3:5])
    assert sum(read_sizes) == 12


def test_write_safetensors_round_trips_through_the_library(store, tmp_path):
    tensors = {
        "odd": torch.arange(3, dtype=torch.int8),
        "scalar": torch.tensor(2.5),
        "empty": torch.zeros(0, 2),
        "transposed": torch.randn(5, 9).T,
        "column": torch.randn(5, 9)[:, 1],
        "mask": torch.tensor([True, False]),
        "half": torch.randn(9, 7).bfloat16(),
    }
    path = tmp_path / "out"
    write_safetensors(path, tensors | {"half": store(tensors["half"])}, {"key": "é"})
    torch.testing.assert_close(load_file(path), tensors, rtol=0, atol=0)
    reread, metadata = read_safetensors_lazily(path)
    assert metadata == {"key": "é"}
    assert all(torch.equal(materialize(reread[name]), tensors[name]) for name in tensors)


@pytest.mark.parametrize("is_zip", [pytest.param(True, marks=requires_file_offsets), False])
def test_torch_file_is_read_lazily_with_views_and_tied_weights(tmp_path, read_sizes, is_zip):
    flat = torch.randn(100).bfloat16()
    state = {"a": flat[10:30].view(4, 5), "b": flat[40:].view(6, 10).T, "c": torch.randn(3, 3)}
    state["tied"] = state["a"]
    path = tmp_path / "model.pt"
    torch.save({"model": state, "step": 3}, path, _use_new_zipfile_serialization=is_zip)
    file_format = "torch zip" if is_zip else "torch legacy"
    trust = not is_zip and LEGACY_FORMAT_NEEDS_TRUST
    loaded = read_pickled_weights(path, file_format, trust=trust, lazy=True).state
    assert isinstance(loaded["a"], LazyTensor)
    assert loaded["a"].data_ptr() == loaded["tied"].data_ptr() != loaded["c"].data_ptr()
    assert all(torch.equal(materialize(loaded[name]), state[name]) for name in state)
    assert bool(read_sizes) == is_zip


def test_file_that_changes_during_a_run_is_an_error(store, tmp_path):
    tensor = store(torch.ones(4, 4))
    path = next(tmp_path.iterdir())
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(WorkFailed, match="modified or truncated"):
        tensor[0].sum()
    with pytest.raises(ValueError, match="header declares"):
        read_safetensors_lazily(path)
