"""One run of a model of any kind: from its arguments to an output that can be judged.

Shape letters: B examples; N positions; V words, classes or features; R rows of all examples;
Q things that a detector may find.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor

from mlscale.core.errors import UserError, one_line
from mlscale.quant.calibration.examples import ANSWER, IDS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from torch import nn

    from mlscale.quant.calibration.examples import Inputs

Kind = Literal["words", "classes", "scores", "hidden states"]
"""Logits of a vocabulary; logits of classes of which one holds; numbers that each stand for
themselves, as of rankers, regressors and tags that may hold together; or what a model without a
head ends with."""
SCORED = ("regression", "multi_label_classification")
"""What transformers calls problems whose outputs do not compete."""


@dataclass(frozen=True, slots=True)
class Output:
    """What a model makes of a batch.

    Args:
        kind: What the values are.
        values: (B, N, V), or (B, V) of classes of whole examples.
        boxes_BQ4: Where a detector sees things, in shares of an image's sides; None of others.
    """

    kind: Kind
    values: Tensor
    boxes_BQ4: Tensor | None = None

    @property
    def rows(self) -> Tensor:
        """The values by position, or by example (R, V)."""
        return self.values.flatten(0, -2)

    def of_example(self, place: int) -> Tensor:
        """Return the values (N, V) of one example; those of its one class as a row."""
        values = self.values[place]
        return values[None] if values.dim() == 1 else values


@dataclass(frozen=True, slots=True)
class BeforeHead(Output):
    """An output of words whose logits are computed an example at a time, by `of_example`.

    Those of a whole batch can take as much memory as the model.

    Args:
        head: From `values`, which are what it is fed, to logits.
    """

    head: Callable[[Tensor], Tensor] = field(kw_only=True)

    def of_example(self, place: int) -> Tensor:
        """Return the logits (N, V) of one example."""
        with torch.inference_mode():
            return self.head(self.values[place])


def up_to_head(
    model: Any, forward: Callable[[Inputs], Output], few: Inputs
) -> Callable[[Inputs], Output]:
    """Return a forward pass that stops before the head of words, or `forward` where it cannot.

    It cannot where the model does more to its logits after the head, as Gemma caps them.

    Args:
        model: Of transformers' kind, whose output is words.
        forward: Its whole pass.
        few: A short example to try it on.
    """
    head = getattr(model, "get_output_embeddings", lambda: None)()
    if not isinstance(head, torch.nn.Linear):
        return forward

    def run(inputs: Inputs, num_positions: int | None) -> tuple[Output, list[Tensor]]:
        fed: list[Tensor] = []

        def cut(_: nn.Module, arguments: tuple[Tensor, ...]) -> Tensor:
            fed.append(arguments[0])
            return arguments[0][:, :num_positions]

        with head.register_forward_pre_hook(cut):
            return forward(inputs), fed

    with torch.inference_mode():
        whole, fed = run(few, None)
        if len(fed) != 1 or not torch.equal(head(fed[0]), whole.values):
            return forward
    return lambda inputs: BeforeHead("words", run(inputs, 1)[1][0], head=head)


def make_forward(model: nn.Module) -> Callable[[Inputs], Output]:
    """Return a function from the arguments (B, ...) of a transformers model to its output."""
    accepted = inspect.signature(model.forward).parameters
    config = getattr(model, "config", None)
    has_decoder = ANSWER in accepted
    num_words = int(getattr(config, "vocab_size", None) or 0)
    are_scores = getattr(config, "problem_type", None) in SCORED

    def forward(inputs: Inputs) -> Output:
        options: dict[str, Any] = {"use_cache": False} if "use_cache" in accepted else {}
        if IDS in inputs:
            if "attention_mask" in accepted:
                options["attention_mask"] = torch.ones_like(inputs[IDS])
            if has_decoder:
                options[ANSWER] = inputs[IDS]  # unless there is an answer
        try:
            with _without_padding(config):
                result = model(**{**options, **inputs})
            are_words = IDS in inputs or ANSWER in inputs
            return _output(result, num_words if are_words else None, are_scores=are_scores)
        except (IndexError, RuntimeError, TypeError, ValueError) as error:
            raise UserError(
                f"the model does not run on {' and '.join(inputs)} alone: {one_line(error)}",
                "models of text, of images and of sounds can be run",
            ) from error

    return forward


@contextlib.contextmanager
def _without_padding(config: Any) -> Iterator[None]:
    """Let decoders that judge sequences take several: they look for the last id before padding."""
    needs_one = config is not None and getattr(config, "pad_token_id", 0) is None
    if needs_one:
        config.pad_token_id = -1
    try:
        yield
    finally:
        if needs_one:
            config.pad_token_id = None


def _output(result: Any, num_words: int | None, *, are_scores: bool) -> Output:
    """Return what there is to judge.

    Args:
        result: Of transformers.
        num_words: Of the vocabulary; None where what comes out is no text.
        are_scores: Whether logits stand for themselves.
    """
    logits = getattr(result, "logits", None)
    if isinstance(logits, Tensor):
        logits = _by_position(logits)
        if are_scores or logits.shape[-1] == 1:  # a softmax over one class is always sure of it
            return Output("scores", logits)
        are_words = num_words is not None and logits.dim() == 3 and logits.shape[-1] >= num_words
        boxes = getattr(result, "pred_boxes", None)
        return Output("words" if are_words else "classes", logits, boxes)
    if isinstance(getattr(result, "start_logits", None), Tensor):  # where an answer lies
        return Output("classes", torch.stack([result.start_logits, result.end_logits], 1))
    for name in ("prediction_logits", "last_hidden_state"):
        values = getattr(result, name, None)
        if isinstance(values, Tensor):
            kind: Kind = "hidden states" if name == "last_hidden_state" else "words"
            return Output(kind, _by_position(values))
    raise TypeError(f"no logits and no hidden states in a {type(result).__name__}")


def _by_position(values: Tensor) -> Tensor:
    """Return what convolutions give for each place (B, V, H, W) as positions (B, N, V)."""
    return values.flatten(2).transpose(1, 2) if values.dim() == 4 else values
