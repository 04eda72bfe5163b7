"""Sequential calibration for GPTQ: each block sees the outputs of the quantized blocks before it.

To limit memory, Hessians are kept for one part of a block at a time, and only the output of the
last finished block is kept for each calibration batch, on the host or on disk.

Shape letters: T tokens; I input features; S features per section of a Hessian.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from mlscale.quant.analysis.block_replay import StopForward, stop_after
from mlscale.quant.analysis.blockwise import BlockRunner, find_standalone_blocks, list_parent_names
from mlscale.quant.analysis.intercept import MatmulCall, intercept_matmuls
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import CalibrationBatch
from mlscale.quant.planning.workload import FLOAT32_BYTES, MAX_PART_BYTES
from mlscale.quant.schemes.gptq import choose_section_width, iter_sections
from mlscale.quant.structure.linears import LinearRef, is_expert

HESSIAN_PANEL_ROWS = 256


@dataclass(frozen=True, slots=True)
class LayerBlock:
    """Linear layers that are calibrated together, before any of them is replaced.

    Args:
        name: Module name of the block; "" for layers outside any block.
        parts: The layers, divided so that the Hessians and results of each part fit in memory.
    """

    name: str
    parts: tuple[tuple[LinearRef, ...], ...]


def split_into_blocks(
    prober: Prober, linears: Sequence[LinearRef], *, uses_hessians: bool
) -> list[LayerBlock]:
    """Group linear layers by the block that contains them, in execution order."""
    wiring = prober.wiring
    names = {*itertools.chain(*wiring.stacks), *find_standalone_blocks(wiring.stacks, linears)}
    block_by_name = {
        linear.name: next((name for name in list_parent_names(linear.name) if name in names), "")
        for linear in linears
    }
    # The trace does not reach every expert, so those follow the first traced layer of their block.
    order = {name: index for index, name in enumerate(wiring.order)}
    block_starts: dict[str, int] = {}
    for name, index in order.items():
        if block_by_name.get(name):
            block_starts.setdefault(block_by_name[name], index)

    def get_position(linear: LinearRef) -> int:
        return order.get(linear.name, block_starts.get(block_by_name[linear.name], len(order)))

    leaders = _find_group_leaders(prober, linears)
    runs = itertools.groupby(
        sorted(linears, key=get_position), key=lambda linear: block_by_name[linear.name]
    )
    return [
        LayerBlock(name, tuple(_split_into_parts(list(layers), leaders, uses_hessians)))
        for name, layers in runs
    ]


def _find_group_leaders(prober: Prober, linears: Sequence[LinearRef]) -> dict[str, str]:
    """Map each layer to the first of the given layers that reads the same input."""
    names = {linear.name for linear in linears}
    groups = ([name for name in group if name in names] for group in prober.wiring.groups())
    return {name: group[0] for group in groups for name in group}


def _split_into_parts(
    linears: Sequence[LinearRef], leaders: dict[str, str], uses_hessians: bool
) -> Iterator[tuple[LinearRef, ...]]:
    part: list[LinearRef] = []
    part_leaders: set[str] = set()
    num_bytes = 0
    for linear in linears:
        hessian_bytes = FLOAT32_BYTES * linear.weight.shape[1] ** 2 if uses_hessians else 0
        cost = linear.num_weights + (0 if leaders[linear.name] in part_leaders else hessian_bytes)
        if part and num_bytes + cost > MAX_PART_BYTES:
            yield tuple(part)
            part = []
            part_leaders = set()
            num_bytes = 0
            cost = linear.num_weights + hessian_bytes
        part.append(linear)
        part_leaders.add(leaders[linear.name])
        num_bytes += cost
    yield tuple(part)


class _HessianAccumulator:
    """A layer hook that accumulates the GPTQ Hessian, the sum of x x^T over the layer's inputs.

    Args:
        leaders: For each layer, the first layer with the same input. They share one Hessian.
        expected_calls: Number of calls after which the forward pass ends; None if it varies.
        on_call: Receives each call that adds to a Hessian.
        initial: Sums (I, I) to continue in place, by layer name.
        dtype: The dtype of each call's product. The sums are in float32.
        max_values: The size above which a Hessian is divided into sections; None for no limit.
    """

    def __init__(
        self,
        leaders: dict[str, str],
        expected_calls: int | None,
        on_call: Callable[[MatmulCall], None],
        initial: Mapping[str, Tensor],
        dtype: torch.dtype,
        max_values: int | None,
    ) -> None:
        self._max_values = max_values
        self._dtype = dtype
        self._on_call = on_call
        self._leaders = leaders
        self._expected_calls = expected_calls
        self._num_calls = 0
        self._hessians = {leaders[name]: sum_II for name, sum_II in initial.items()}

    def start_forward(self) -> None:
        """Reset the call count before a forward pass."""
        self._num_calls = 0

    def __call__(self, product: MatmulCall) -> Tensor:
        """Add a layer's inputs to its Hessian, and stop the forward pass after the last layer."""
        name = product.linear.name
        if self._leaders[name] == name and len(product.inputs):
            self._on_call(product)
            for x_TI in product.inputs.iter_tiles():
                if name not in self._hessians:
                    size = x_TI.shape[1]
                    width = choose_section_width(size, self._max_values or size**2)
                    self._hessians[name] = x_TI.new_zeros(size, width)
                for features, square_SS in iter_sections(self._hessians[name]):
                    _add_upper_triangle_(square_SS, x_TI[:, features].to(self._dtype))
        self._num_calls += 1
        if self._num_calls == self._expected_calls:
            raise StopForward
        return product.exact()

    @torch.inference_mode()
    def pop_hessians(self) -> dict[str, Tensor]:
        """Return the Hessian (I, S) of each layer that received any input, and keep none.

        A hook is part of a reference cycle, so it lives until the garbage collector finds it.
        """
        hessians, self._hessians = self._hessians, {}
        for _, square_SS in itertools.chain(*map(iter_sections, hessians.values())):
            _mirror_upper_triangle_(square_SS)
        return {
            name: hessians[leader] for name, leader in self._leaders.items() if leader in hessians
        }


def _add_upper_triangle_(hessian_II: Tensor, x_TI: Tensor) -> None:
    """Add x^T x in panels of rows from the diagonal on, which skips almost half of the work."""
    for start in range(0, len(hessian_II), HESSIAN_PANEL_ROWS):
        panel = slice(start, start + HESSIAN_PANEL_ROWS)
        if x_TI.dtype == hessian_II.dtype:
            hessian_II[panel, start:].addmm_(x_TI[:, panel].T, x_TI[:, start:])
        else:
            hessian_II[panel, start:] += x_TI[:, panel].T @ x_TI[:, start:]


def _mirror_upper_triangle_(hessian_II: Tensor) -> None:
    for start in range(HESSIAN_PANEL_ROWS, len(hessian_II), HESSIAN_PANEL_ROWS):
        panel = slice(start, start + HESSIAN_PANEL_ROWS)
        hessian_II[panel, :start] = hessian_II[:start, panel].T


class SequentialCalibrator:
    """Computes Hessians block by block, without recomputing the blocks that are finished.

    Args:
        prober: Holds the model.
        batches: Calibration batches.
        uses_bfloat16: Whether the matmuls of the model and of the Hessians are in bfloat16.
        max_values: The size above which a Hessian is divided into sections; None for no limit.
    """

    def __init__(
        self,
        prober: Prober,
        batches: Sequence[CalibrationBatch],
        *,
        uses_bfloat16: bool = False,
        max_values: int | None = None,
    ) -> None:
        self._max_values = max_values
        self._dtype = torch.bfloat16 if uses_bfloat16 else torch.float32
        self._prober = prober
        self._runner = BlockRunner(prober.replayable_stacks, batches, prober.memory)
        self._num_final_blocks = 0

    def compute_hessians(
        self,
        block_name: str,
        linears: Sequence[LinearRef],
        *,
        finishes_block: bool = False,
        on_call: Callable[[MatmulCall], None] = lambda product: None,
        initial: Mapping[str, Tensor] | None = None,
    ) -> dict[str, Tensor]:
        """Return the Hessian (I, S) of each given layer of a block that received any input.

        Args:
            block_name: Module name of the block. The blocks before it must be final.
            linears: Layers of the block.
            finishes_block: Whether to keep the block's output from the same pass, which requires
                that its weights do not change afterward.
            on_call: Receives each call that adds to a Hessian.
            initial: Hessians of earlier batches by layer name, which are continued in place.
        """
        prober = self._prober
        runner = self._runner
        index = self._find_block(block_name)
        runner.finish_blocks(self._num_final_blocks if index is None else index, self._run)
        runs_whole_block = finishes_block or any(map(is_expert, linears))
        num_calls = sum(prober.wiring.calls[linear.name] for linear in linears)
        accumulator = _HessianAccumulator(
            _find_group_leaders(prober, linears),
            None if runs_whole_block else num_calls,
            on_call,
            initial or {},
            self._dtype,
            self._max_values,
        )

        def accumulate(batch: CalibrationBatch) -> None:
            accumulator.start_forward()
            with intercept_matmuls(prober.model, linears, accumulator):
                self._run(batch)

        if index is None:
            runner.run_batches(accumulate)
        elif finishes_block:
            runner.finish_blocks(index + 1, accumulate)
        else:
            with stop_after(runner.blocks[index]):
                runner.run_batches(accumulate)
        return accumulator.pop_hessians()

    def compute_head_hessian(self, head: nn.Linear, initial_II: Tensor | None = None) -> Tensor:
        """Return the Hessian (I, I) of the LM head, or continue one, without computing logits."""
        hessian_II = torch.zeros(head.in_features, head.in_features, device=self._prober.device)
        if initial_II is not None:
            hessian_II += initial_II

        def accumulate(_: nn.Module, inputs: tuple[Tensor, ...]) -> None:
            with torch.autocast(hessian_II.device.type, enabled=False):
                _add_upper_triangle_(hessian_II, inputs[0].flatten(0, -2).float())
            raise StopForward

        self._runner.finish_blocks(len(self._runner.blocks), self._run)
        with head.register_forward_pre_hook(accumulate), self._autocast():
            self._runner.run_batches(lambda batch: self._prober.forward(batch.inputs))
        _mirror_upper_triangle_(hessian_II)
        return hessian_II

    def finish_block(self, block_name: str) -> None:
        """Record that a block and all before it are final, so that its output may be kept."""
        if (index := self._find_block(block_name)) is not None:
            self._num_final_blocks = index + 1

    def _find_block(self, name: str) -> int | None:
        block = self._prober.model.get_submodule(name)
        blocks = self._runner.blocks
        return blocks.index(block) if block in blocks else None

    def _run(self, batch: CalibrationBatch) -> None:
        block = self._runner.num_finished + 1
        example = batch.numbers[-1] + 1
        self._prober.report_status(f"calibrating block {block} on example {example}")
        with self._autocast():
            self._prober.lazy_logits_forward(batch.inputs)

    def _autocast(self) -> contextlib.AbstractContextManager[object]:
        if self._dtype == torch.float32:
            return contextlib.nullcontext()
        return torch.autocast(self._prober.device.type, self._dtype, cache_enabled=False)
