"""Skip the leading blocks of a model by replaying their recorded outputs.

Blocks pass on hidden states, and some also write to a mapping that later blocks read, as Gemma 4
does with its shared keys and values. The record of the last finished block can then replace every
block before it. `find_replayable_stacks` verifies this for each block, bit for bit.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from mlscale.core.trees import iter_leaves, map_instances


class StopForward(Exception):
    """Ends a forward pass early, once everything that is needed has been computed."""


class BlockRecord(NamedTuple):
    """The effects of one call of a block.

    Attributes:
        output: The return value.
        shared_state: The contents of each mapping argument after the call, by position or name.
    """

    output: Any
    shared_state: dict[int | str, dict[Any, Any]]


class ReplayableStack(NamedTuple):
    """Consecutive blocks, in which the record of each one replaces those before it.

    Attributes:
        blocks: The blocks, in execution order.
        embedding: An embedding that only the first block depends on, and that is skipped with it.
    """

    blocks: Sequence[nn.Module]
    embedding: nn.Embedding | None = None

    @contextlib.contextmanager
    def replay(self, last_block: nn.Module, record: BlockRecord) -> Iterator[None]:
        """Skip the blocks up to and including `last_block`, whose record is given."""
        skipped = self.blocks[: self.blocks.index(last_block) + 1]
        forwards: dict[nn.Module, Any] = dict.fromkeys(skipped, functools.partial(_replay, record))
        if (embedding := self.embedding) is not None:
            forwards[embedding] = lambda ids: torch.full(
                (*ids.shape, embedding.embedding_dim), torch.nan, device=ids.device
            )
        with _override_forwards(forwards):
            yield


def is_replayed(block: nn.Module) -> bool:
    """Return whether a call of a block now returns a record instead of computing."""
    return getattr(block.forward, "func", None) is _replay


def _replay(record: BlockRecord, /, *args: Any, **kwargs: Any) -> Any:
    for key, mapping in _find_mappings(args, kwargs).items():
        mapping.update(record.shared_state.get(key, {}))
    return record.output


def _find_mappings(args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[int | str, Any]:
    arguments: list[tuple[int | str, Any]] = [*enumerate(args), *kwargs.items()]
    return {key: value for key, value in arguments if isinstance(value, MutableMapping)}


@contextlib.contextmanager
def _override_forwards(forwards: Mapping[nn.Module, Any]) -> Iterator[None]:
    overridden = {module: module.forward for module in forwards if "forward" in vars(module)}
    for module, forward in forwards.items():
        module.forward = forward
    try:
        yield
    finally:
        for module in forwards:
            del module.forward
        for module, forward in overridden.items():
            module.forward = forward


def copy_record(record: BlockRecord) -> BlockRecord:
    """Clone the tensors of a record, which a model may modify in place."""
    copy: BlockRecord = map_instances(Tensor, torch.clone, record)
    return copy


@contextlib.contextmanager
def record_blocks(
    blocks: Sequence[nn.Module], on_record: Callable[[nn.Module, BlockRecord], object]
) -> Iterator[None]:
    """Pass the record of each call of the blocks to a callback, which must copy what it keeps."""

    def hook(block: nn.Module, args: Any, kwargs: Any, output: Any) -> None:
        state = {key: dict(mapping) for key, mapping in _find_mappings(args, kwargs).items()}
        on_record(block, BlockRecord(output, state))

    with contextlib.ExitStack() as hooks:
        for block in dict.fromkeys(blocks):
            hooks.enter_context(block.register_forward_hook(hook, with_kwargs=True))
        yield


@contextlib.contextmanager
def stop_after(block: nn.Module) -> Iterator[None]:
    """End the forward pass in this context when a block returns."""

    def stop(*_: Any) -> None:
        raise StopForward

    with contextlib.suppress(StopForward), block.register_forward_hook(stop):
        yield


@torch.inference_mode()
def find_replayable_stacks(
    stacks: Sequence[Sequence[nn.Module]],
    run: Callable[[], Tensor],
    embedding: nn.Embedding | None = None,
) -> list[ReplayableStack]:
    """Return the stacks that can be replayed up to any block, in execution order.

    Args:
        stacks: Sequences of blocks that may run consecutively.
        run: Runs the model on a small input.
        embedding: An embedding to skip along with a stack, if nothing else depends on it.
    """
    calls: list[tuple[nn.Module, BlockRecord]] = []
    blocks = [block for stack in stacks for block in stack]
    with record_blocks(blocks, lambda block, record: calls.append((block, copy_record(record)))):
        expected = run()
    order = [block for block, _ in calls]
    records = dict(calls)
    called_once = [stack for stack in stacks if all(order.count(block) == 1 for block in stack)]
    verified: list[ReplayableStack] = []

    def reproduces(stack: ReplayableStack, index: int) -> bool:
        """Return whether replaying up to a block gives the next block's, or the model's, output."""
        replayed = [*((item, item.blocks[-1]) for item in verified), (stack, stack.blocks[index])]
        actual: list[BlockRecord] = []
        # The model may use a block's output in any way, so any exception is a failure.
        with contextlib.suppress(Exception), contextlib.ExitStack() as contexts:
            for item, block in replayed:
                contexts.enter_context(item.replay(block, copy_record(records[block])))
            if index + 1 == len(stack.blocks):
                return torch.equal(run(), expected)
            block = stack.blocks[index + 1]
            with record_blocks([block], lambda _, record: actual.append(record)), stop_after(block):
                run()
            return _are_equal(actual, [records[block]])
        return False

    for members in sorted(called_once, key=lambda stack: order.index(stack[0])):
        start = order.index(members[0])
        if order[start : start + len(members)] != list(members):
            continue
        for skipped in dict.fromkeys((embedding, None)):
            stack = ReplayableStack(members, skipped)
            if all(reproduces(stack, index) for index in range(len(members))):
                verified.append(stack)
                break
    return verified


def _are_equal(first: Any, second: Any) -> bool:
    pairs = zip(iter_leaves(first), iter_leaves(second), strict=True)
    return all(torch.equal(a, b) if isinstance(a, Tensor) else a == b for a, b in pairs)
