"""PyTorch's recurrent layers as separate matmuls, so that each can be intercepted.

The functions take the arguments of `torch.lstm`, `torch.gru` and their relatives, which the modules
in `torch.nn` call. They return None for dropout between layers, which evaluation mode turns off.

Shape letters: T time steps; B batch; R rows of all steps; I input features; G features of all
gates; H hidden size; S states, one per layer and direction.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

State = tuple[Tensor, ...]
"""The hidden state, followed by the cell state of an LSTM."""
Step = Callable[[Tensor, Tensor, State], State]
"""Computes the next state from the projected input, the projected hidden state and the state."""


class CellWeights(NamedTuple):
    """The parameters of one layer in one direction, as `nn.RNNBase` names them."""

    weight_ih: Tensor
    weight_hh: Tensor
    bias_ih: Tensor | None = None
    bias_hh: Tensor | None = None
    weight_hr: Tensor | None = None


def _step_lstm(input_BG: Tensor, hidden_BG: Tensor, state: State) -> State:
    input_gate, forget_gate, candidate, output_gate = (input_BG + hidden_BG).chunk(4, dim=1)
    cell_BH = forget_gate.sigmoid() * state[1] + input_gate.sigmoid() * candidate.tanh()
    return output_gate.sigmoid() * cell_BH.tanh(), cell_BH


def _step_gru(input_BG: Tensor, hidden_BG: Tensor, state: State) -> State:
    input_reset, input_update, input_new = input_BG.chunk(3, dim=1)
    hidden_reset, hidden_update, hidden_new = hidden_BG.chunk(3, dim=1)
    new_BH = (input_new + (input_reset + hidden_reset).sigmoid() * hidden_new).tanh()
    return (new_BH + (input_update + hidden_update).sigmoid() * (state[0] - new_BH),)


def _step_tanh(input_BG: Tensor, hidden_BG: Tensor, state: State) -> State:
    return ((input_BG + hidden_BG).tanh(),)


def _step_relu(input_BG: Tensor, hidden_BG: Tensor, state: State) -> State:
    return ((input_BG + hidden_BG).relu(),)


def _run_cell(step: Step, x_BI: Tensor, initial: Any, *parameters: Any) -> Tensor | State:
    weights = CellWeights(*parameters)
    state = _to_state(initial)
    input_BG = F.linear(x_BI, weights.weight_ih, weights.bias_ih)
    state = step(input_BG, F.linear(state[0], weights.weight_hh, weights.bias_hh), state)
    return state[0] if isinstance(initial, Tensor) else state


def _run_padded_or_packed(step: Step, x: Tensor, *arguments: Any) -> State | None:
    """Return the outputs of the last layer, followed by the final states (S, B, H)."""
    is_packed = isinstance(arguments[0], Tensor) and not arguments[0].is_floating_point()
    if is_packed:
        batch_sizes, *options = arguments
        return _run_layers(step, x, batch_sizes.tolist(), *options)
    *options, batch_first = arguments
    x_TBI = x.transpose(0, 1) if batch_first else x
    num_steps, batch_size = x_TBI.shape[:2]
    result = _run_layers(step, x_TBI.flatten(0, 1), [batch_size] * num_steps, *options)
    if result is None:
        return None
    y_TBH = result[0].view(num_steps, batch_size, -1)
    return y_TBH.transpose(0, 1) if batch_first else y_TBH, *result[1:]


def _run_layers(
    step: Step,
    x_RI: Tensor,
    batch_sizes: Sequence[int],
    initial: Any,
    parameters: Sequence[Tensor],
    has_biases: bool,
    num_layers: int,
    dropout: float,
    is_training: bool,
    is_bidirectional: bool,
) -> State | None:
    if is_training and dropout > 0:
        return None
    num_directions = 2 if is_bidirectional else 1
    num_parameters = len(parameters) // (num_layers * num_directions)
    final_states: list[State] = []
    for layer in range(num_layers):
        outputs = []
        for direction in range(num_directions):
            index = layer * num_directions + direction
            tensors: list[Any] = list(parameters[index * num_parameters :][:num_parameters])
            if not has_biases:
                tensors[2:2] = [None, None]
            state = tuple(values_SBH[index] for values_SBH in _to_state(initial))
            y_RH, state = _run_direction(
                step, x_RI, batch_sizes, state, CellWeights(*tensors), is_reversed=direction == 1
            )
            outputs.append(y_RH)
            final_states.append(state)
        x_RI = torch.cat(outputs, dim=1)
    return x_RI, *(torch.stack(values) for values in zip(*final_states, strict=True))


def _run_direction(
    step: Step,
    x_RI: Tensor,
    batch_sizes: Sequence[int],
    state: State,
    weights: CellWeights,
    *,
    is_reversed: bool,
) -> tuple[Tensor, State]:
    """Run one layer over time. At each step, the leading sequences of the batch are active."""
    inputs = F.linear(x_RI, weights.weight_ih, weights.bias_ih).split_with_sizes(batch_sizes)
    outputs = []
    for input_BG in reversed(inputs) if is_reversed else inputs:
        size = len(input_BG)
        active = tuple(values_BH[:size] for values_BH in state)
        active = step(input_BG, F.linear(active[0], weights.weight_hh, weights.bias_hh), active)
        if weights.weight_hr is not None:
            active = (F.linear(active[0], weights.weight_hr), *active[1:])
        outputs.append(active[0])
        state = tuple(torch.cat([new, old[size:]]) for new, old in zip(active, state, strict=True))
    return torch.cat(outputs[::-1] if is_reversed else outputs), state


def _to_state(initial: Tensor | Sequence[Tensor]) -> State:
    return (initial,) if isinstance(initial, Tensor) else tuple(initial)


UNFUSED_RECURRENT_FUNCTIONS: dict[Any, Callable[..., Any]] = {
    torch.lstm: partial(_run_padded_or_packed, _step_lstm),
    torch.gru: partial(_run_padded_or_packed, _step_gru),
    torch.rnn_tanh: partial(_run_padded_or_packed, _step_tanh),
    torch.rnn_relu: partial(_run_padded_or_packed, _step_relu),
    torch.lstm_cell: partial(_run_cell, _step_lstm),
    torch.gru_cell: partial(_run_cell, _step_gru),
    torch.rnn_tanh_cell: partial(_run_cell, _step_tanh),
    torch.rnn_relu_cell: partial(_run_cell, _step_relu),
}
