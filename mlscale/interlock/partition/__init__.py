"""Partition a model into pipeline stages, and build their auxiliary heads.

A model is first expressed as a sequence of layers, which are views of its own modules. The first
layer takes a batch's inputs and the last returns the logits. Between layers flows either the hidden
state, or a tuple of the hidden state and tensors without gradient, such as an attention mask.
"""

from mlscale.interlock.partition.balance import (
    balance_split_points,
    choose_split_points,
    estimate_layer_costs,
)
from mlscale.interlock.partition.heads import build_auxiliary_head, build_stage_head
from mlscale.interlock.partition.inspection import get_hidden_state
from mlscale.interlock.partition.layers import (
    get_sequential_layers,
    get_stage_state_dict,
    split_into_stages,
)
from mlscale.interlock.partition.tying import TiedWeight, find_tied_weights, resolve_tied_weights

__all__ = [
    "TiedWeight",
    "balance_split_points",
    "build_auxiliary_head",
    "build_stage_head",
    "choose_split_points",
    "estimate_layer_costs",
    "find_tied_weights",
    "get_hidden_state",
    "get_sequential_layers",
    "get_stage_state_dict",
    "resolve_tied_weights",
    "split_into_stages",
]
