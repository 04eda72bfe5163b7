"""Block-by-block passes give the results of whole passes, with reads that do not grow."""

from collections import Counter

import pytest
import torch
import transformers
from torch import nn

from mlscale.core.streaming.files import ScratchFile
from mlscale.core.streaming.read_cache import cache_reads
from mlscale.core.streaming.sources import MemorySource
from mlscale.core.streaming.tensor import materialize, to_lazy
from mlscale.quant.analysis.block_replay import find_replayable_stacks
from mlscale.quant.analysis.calibration import calibrate
from mlscale.quant.analysis.measurement import measure_schemes
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.sequences import load_sequences
from mlscale.quant.quantize.evaluation import ReferenceOutputs
from mlscale.quant.quantize.sequential import SequentialCalibrator, split_into_blocks
from mlscale.quant.streaming.offload import ActivationStore, SpareMemory, load_activations

SIZES = {"vocab_size": 48, "hidden_size": 16, "num_hidden_layers": 4, "num_attention_heads": 2}
FAMILIES = {
    "llama": {"intermediate_size": 16},
    "opt": {"ffn_dim": 16, "word_embed_proj_dim": 8},  # has linear layers outside its blocks
    "gemma4_text": {
        "intermediate_size": 16,
        "num_key_value_heads": 1,
        "head_dim": 8,
        "global_head_dim": 8,
        "layer_types": ["sliding_attention", "full_attention"] * 2,
        "num_kv_shared_layers": 2,
        "vocab_size_per_layer_input": 48,
        "hidden_size_per_layer_input": 4,
        "final_logit_softcapping": 0.1,
    },
}
LLAMA_BLOCK_BYTES = 7 * 16 * 16 * 4


def make_prober(family, num_batches, memory=None):
    """With `memory`, the weights are streamed."""
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **SIZES, **FAMILIES[family])
    model = transformers.AutoModelForCausalLM.from_config(config).eval()
    for module in model.modules() if memory else ():
        if isinstance(module, nn.Linear | nn.Embedding):
            module.weight = nn.Parameter(to_lazy(module.weight), requires_grad=False)
    data = load_sequences("", tokenizer=None, vocabulary=48, seq_len=8, num_sequences=num_batches)
    return Prober(model, data, batch_tokens=8, memory=memory)


def compute_hessians(prober):
    calibrator, hessians = SequentialCalibrator(prober, prober.list_batches()), {}
    for block in split_into_blocks(prober, prober.coverage.linears, uses_hessians=True):
        hessians |= calibrator.compute_hessians(block.name, block.parts[0])
        calibrator.finish_block(block.name)
    return hessians


def probe(prober):
    calibration = calibrate(prober)
    outputs, comparisons = measure_schemes(
        prober, calibration, schemes=["w8a8"], end_to_end=["w8a8"]
    )
    inputs = {name: (x.num_rows, x.row()) for name, x in calibration.inputs.by_name.items()}
    residual = calibration.residual.build_maximum_rows()
    return inputs, residual, outputs.by_name, comparisons["w8a8"].row()


@pytest.mark.parametrize("family", FAMILIES)
def test_hessians_from_activations_on_disk_equal_those_of_whole_passes(family):
    streamed = make_prober(family, 2, SpareMemory(activation_bytes=0, weight_bytes=3000))
    assert [len(stack.blocks) for stack in streamed.replayable_stacks] == [4]
    loaded, expected = make_prober(family, 2), {}
    for name, linear in loaded.linears.items():
        linear.module.register_forward_pre_hook(
            lambda _, x, name=name: expected.update({name: x[0].flatten(0, -2)})
        )
    loaded.model(torch.stack(loaded.examples.ids), use_cache=False)
    expected = {name: x_TI.T @ x_TI for name, x_TI in expected.items()}
    torch.testing.assert_close(compute_hessians(streamed), expected, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("family", ["opt", "gemma4_text"])
def test_blockwise_probe_equals_probe_in_memory(family):
    streamed = make_prober(family, 2, SpareMemory(weight_bytes=10**6))
    assert probe(streamed) == probe(make_prober(family, 2))


@pytest.fixture
def reads(monkeypatch):
    """The number of values read from each streamed weight."""
    counts, read = Counter(), MemorySource.read

    def count_read(source, start, stop, device):
        counts[source] += stop - start
        return read(source, start, stop, device)

    monkeypatch.setattr(MemorySource, "read", count_read)
    return counts


@pytest.mark.parametrize("scheme", [None, "w8a8", "smoothquant"])
def test_pass_reads_each_block_once(scheme, reads):
    prober = make_prober("llama", 4, SpareMemory(weight_bytes=2 * LLAMA_BLOCK_BYTES))
    handler = scheme and calibrate(prober).make_quantizing_handler(scheme)
    assert prober.replayable_stacks
    reads.clear()
    assert len(list(prober.iter_outputs(prober.list_batches(), handler))) == 4
    assert count_block_reads(prober, reads) == {1}


def test_hessians_and_block_outputs_take_one_read_each(reads):
    prober = make_prober("llama", 4, SpareMemory(weight_bytes=2 * LLAMA_BLOCK_BYTES))
    assert prober.replayable_stacks
    reads.clear()
    compute_hessians(prober)
    assert max(count_block_reads(prober, reads)) == 2


def count_block_reads(prober, reads):
    weights = [x.weight for x in prober.model.model.layers.modules() if isinstance(x, nn.Linear)]
    return {reads[weight.lazy_storage.source] / weight.numel() for weight in weights}


@pytest.mark.parametrize("work", [compute_hessians, probe])
def test_weight_reads_do_not_grow_with_batches_if_one_block_fits(work, reads):
    totals = []
    for num_batches in (2, 4):
        prober = make_prober("llama", num_batches, SpareMemory(weight_bytes=2 * LLAMA_BLOCK_BYTES))
        assert prober.replayable_stacks
        reads.clear()
        work(prober)
        totals.append(reads.total())
    assert totals[0] == totals[1]
    embedding = prober.model.get_input_embeddings().weight
    assert 0 < reads[embedding.lazy_storage.source] <= 3 * embedding.numel()  # not once per block


def test_stack_with_hidden_shared_state_is_not_replayed():
    blocks, state = [nn.Sequential(nn.Linear(2, 2)) for _ in range(4)], []
    blocks[2][0].register_forward_hook(lambda _, __, y: state.append(y))
    hook = blocks[3][0].register_forward_hook(lambda _, __, y: y + sum(state))

    def run():
        state.clear()
        return nn.Sequential(*blocks)(torch.ones(1, 2))

    assert not find_replayable_stacks([blocks], run)
    hook.remove()
    assert find_replayable_stacks([blocks], run)


def test_reference_outputs_hold_no_logits_and_keep_the_original_head():
    prober = make_prober("gemma4_text", 2)
    with torch.no_grad():
        expected = prober.model(prober.examples.ids[1][None]).logits[0]
        references = ReferenceOutputs(prober, prober.list_batches())
        prober.model.lm_head.weight.zero_()
    assert references[1].values.shape == (1, 8, SIZES["hidden_size"])
    torch.testing.assert_close(references[1].get_example(0), expected)


def test_activation_store_spills_to_disk_and_returns_freed_memory(monkeypatch):
    spilled, offload = [], ScratchFile.offload
    monkeypatch.setattr(ScratchFile, "offload", lambda *a: spilled.append(1) or offload(*a))
    memory, values = SpareMemory(activation_bytes=100), [{"x": torch.randn(4, 4).T} for _ in "abc"]
    saved = ActivationStore(memory).save(values)
    assert (len(spilled), memory.activation_bytes) == (2, 100 - 64)
    load_activations(saved)[0]["x"].zero_()
    torch.testing.assert_close(load_activations(saved), values)
    del saved
    assert memory.activation_bytes == 100


def test_read_cache_is_not_changed_by_readers_and_sees_updates():
    lazy = to_lazy(torch.ones(2, 3))
    with cache_reads(1000):
        materialize(lazy).zero_()
        assert lazy.T.sum() == 6
        lazy.mul_(2)
        assert lazy.sum() == 12
