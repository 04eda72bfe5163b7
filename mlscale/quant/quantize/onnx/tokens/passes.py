"""Apply the passes that skip tokens, and keep each only if it leaves the outputs unchanged.

Shape letters: B examples; N positions; D features.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import onnx_ir as ir
import torch
from torch import Tensor

from mlscale.quant.equivalence import relative_error
from mlscale.quant.quantize.onnx.session import Session, SessionError
from mlscale.quant.quantize.onnx.tokens.first_token import (
    find_first_token_readers,
    prune_to_first_token,
)
from mlscale.quant.quantize.onnx.tokens.inputs import MASK_INPUT, ExampleBatches, get_mask_input
from mlscale.quant.quantize.onnx.tokens.layout import measure_shapes
from mlscale.quant.quantize.onnx.tokens.padding import (
    ComputedPositions,
    PaddingPlan,
    make_trial_feeds,
)

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.session import Feeds

    type Outputs = Mapping[str, Tensor]

MAX_ERROR = 0.02
"""The relative error that a rewrite may cause. It is usually 0, but a float32 kernel can round
differently for another shape, which moves some activations to the next 8-bit level. Whether padding
reaches an output is tested separately, without any tolerance."""
APPLIED = "applied"
REASON_NO_MASK = f"the graph has no input {MASK_INPUT} of the shape (batch, sequence)"
REASON_ALL_TOKENS = "no linear layer leads only to the first token"
REASON_NO_LAYER = f"no linear layer has a row for each position of {MASK_INPUT}"
REASON_LEAK = "masked positions affect the outputs"
REASON_SELECTION = f"an input other than {MASK_INPUT} selects the tokens that are read"
REASON_MULTI_VECTOR = "the vectors of masked positions may be used, as in ColBERT's query expansion"
REASON_UNVERIFIED = "the outputs cannot be compared on test batches"
REASON_MISMATCH = "the rewritten graph has other outputs"


class TokenPasses(NamedTuple):
    """What became of each pass: `APPLIED`, or the reason why it was not."""

    first_token: str
    skip_padding: str

    def iter_notes(self) -> Iterator[str]:
        """Yield what a user should know. Most models have no use for either pass."""
        if self.first_token == APPLIED:
            yield "the model reads only its first token, so the last layers compute no others"
        if self.skip_padding == APPLIED:
            yield "the linear layers skip padding, so ignore outputs at masked positions"
        elif self.skip_padding != REASON_NO_MASK:
            yield f"padding is computed, because {self.skip_padding}"


class _RejectedError(Exception):
    """A pass does not apply to a graph. The message is the reason."""


def skip_unused_tokens(
    model: ir.Model, examples: Sequence[Feeds], num_read_positions: int | None = None
) -> tuple[ir.Model, TokenPasses]:
    """Return a graph with the same inputs and outputs that computes fewer tokens, if possible.

    Args:
        model: The graph, which stays unchanged. Its nodes are sorted.
        examples: Inputs of the graph. Without any, random ones are tried.
        num_read_positions: At how many positions at the start of each row the model's library
            reads an output even if they are masked. None if there is no such library.
    """
    outcomes = {
        "first_token": "" if find_first_token_readers(model.graph) else REASON_ALL_TOKENS,
        "skip_padding": "" if get_mask_input(model.graph) else REASON_NO_MASK,
    }
    pending = [name for name, reason in outcomes.items() if not reason]
    if not pending:
        return model, TokenPasses(**outcomes)
    try:
        verifier = _Verifier(model, examples, num_read_positions)
    except (SessionError, _RejectedError):
        return model, TokenPasses(**outcomes | dict.fromkeys(pending, REASON_UNVERIFIED))
    passes = {"first_token": verifier.prune_to_first_token, "skip_padding": verifier.skip_padding}
    for name in pending:
        try:
            model = passes[name](model)
            outcomes[name] = APPLIED
        except _RejectedError as error:
            outcomes[name] = str(error)
        except SessionError:
            outcomes[name] = REASON_MISMATCH
    return model, TokenPasses(**outcomes)


class _Verifier:
    """Rewrites copies of a graph, and compares their outputs with those of the original."""

    def __init__(
        self, model: ir.Model, examples: Sequence[Feeds], num_read_positions: int | None
    ) -> None:
        self._num_read_positions = num_read_positions
        self._num_first = max(1, num_read_positions or 0)
        batches = ExampleBatches(model.graph, examples)
        self._measured = measure_shapes(model, batches.iter_shapes())
        session = Session.from_graph(model)
        required, *optional = (
            _run_first(session, alternatives)
            for alternatives in batches.list_alternatives(self._num_first)
        )
        # A session omits outputs that are not numbers, so they could not be compared.
        if not (required and self._measured) or len(required[0][1]) < len(model.graph.outputs):
            raise _RejectedError(REASON_UNVERIFIED)
        self._cases = [*required, *itertools.chain(*optional)]

    def prune_to_first_token(self, model: ir.Model) -> ir.Model:
        model = model.clone()
        if not prune_to_first_token(model, self._measured):
            raise _RejectedError(REASON_ALL_TOKENS)
        self._compare(model, token_outputs=())
        return model

    def skip_padding(self, model: ir.Model) -> ir.Model:
        rewritten, trial = model.clone(), model.clone()
        plan = PaddingPlan(rewritten, self._measured)
        if not plan.nodes:
            raise _RejectedError(REASON_NO_LAYER)
        if plan.has_selection_by_input():
            raise _RejectedError(REASON_SELECTION)
        token_outputs = plan.list_token_outputs()
        if self._num_read_positions is None and any(map(self._has_unit_vectors, token_outputs)):
            raise _RejectedError(REASON_MULTI_VECTOR)
        PaddingPlan(trial, self._measured).make_trial()
        plan.skip_padding(self._choose_positions(Session.from_graph(trial), token_outputs))
        self._compare(rewritten, token_outputs)
        return rewritten

    def _has_unit_vectors(self, name: str) -> bool:
        """Return whether an output is like that of a ColBERT model from another library."""
        feeds, outputs = self._cases[0]
        if outputs[name].dim() != 3 or not outputs[name].is_floating_point():
            return False
        norms = outputs[name][feeds[MASK_INPUT] != 0].float().norm(dim=-1)
        norms = norms[norms > 0]  # it may set the vectors of punctuation to 0
        return bool(len(norms)) and torch.allclose(norms, torch.ones_like(norms), atol=1e-3)

    def _choose_positions(
        self, trial: Session, token_outputs: Collection[str]
    ) -> ComputedPositions:
        """Return the fewest masked positions with which no output changes by a single bit."""
        references: dict[int, Outputs] = {}

        def is_exact(computed: ComputedPositions) -> bool:
            for index, (feeds, _) in enumerate(self._cases):
                if index not in references:
                    references[index] = trial.run(make_trial_feeds(feeds, None))
                actual = trial.run(make_trial_feeds(feeds, computed))
                if self._measure_error(feeds, actual, references[index], token_outputs) != 0:
                    return False
            return True

        for has_last, has_left_padded_rows in itertools.product((False, True), repeat=2):
            computed = ComputedPositions(self._num_first, has_last, has_left_padded_rows)
            if is_exact(computed):
                return computed
        raise _RejectedError(REASON_LEAK)

    def _compare(self, model: ir.Model, token_outputs: Collection[str]) -> None:
        session = Session.from_graph(model)
        for feeds, expected in self._cases:
            if self._measure_error(feeds, session.run(feeds), expected, token_outputs) > MAX_ERROR:
                raise _RejectedError(REASON_MISMATCH)

    def _measure_error(
        self, feeds: Feeds, actual: Outputs, expected: Outputs, token_outputs: Collection[str]
    ) -> float:
        """Return the largest relative error of an output, at the positions that are read."""
        # Without a library, the caller may pool by taking the first position.
        reads_first = self._num_read_positions != 0
        errors = [0.0]
        for name, tensor in expected.items():
            is_compared = tensor.isfinite()
            if actual[name].shape != tensor.shape or not actual[name][is_compared].isfinite().all():
                return torch.inf
            if name in token_outputs:
                is_read_BN = feeds[MASK_INPUT] != 0
                is_read_BN[:, : self._num_first] |= reads_first
                is_compared = is_compared.contiguous()
                is_compared.view(is_read_BN.numel(), -1)[~is_read_BN.flatten()] = False
            pair = actual[name][is_compared], tensor[is_compared]
            if not torch.equal(*pair):
                errors.append(relative_error(pair[0].double(), pair[1].double()))
        return max(errors)


def _run_first(
    session: Session, alternatives: Sequence[Sequence[Feeds]]
) -> list[tuple[Feeds, Outputs]]:
    """Return the first list of batches on which a graph runs, with their outputs."""
    for batches in alternatives:
        with contextlib.suppress(SessionError):
            return [(feeds, session.run(feeds)) for feeds in batches]
    return []
