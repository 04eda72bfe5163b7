"""The masked language modeling loss of any model that `AutoModelForMaskedLM` loads.

The model's own `forward` runs, with up to three shortcuts: packed attention, computing the head
only at masked positions, and the chunked cross-entropy. Each combination is checked against the
plain forward pass on a probe batch before it is used.

Shape letters: P tokens in a micro-batch; B sequences; T tokens in the longest sequence; M tokens to
predict; D hidden size; V vocabulary size.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.seeding import make_rng
from mlscale.pretrain.model.batches import MaskedTokens, pack_sequences, split_into_sequences
from mlscale.pretrain.model.build import enable_packed_attention
from mlscale.pretrain.model.objective import (
    MaskedLMObjective,
    chunked_cross_entropy,
    compute_token_losses,
    move_batch_to_device,
)
from mlscale.pretrain.model.padding_masks import assume_padding

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from mlscale.pretrain.model.batches import SpecialTokenIds
    from mlscale.pretrain.model.objective import PackedTensors

BERT_MODEL_TYPES = ("bert", "electra", "ernie")
ROBERTA_MODEL_TYPES = (
    "camembert",
    "data2vec-text",
    "roberta",
    "roberta-prelayernorm",
    "xlm-roberta",
    "xlm-roberta-xl",
)
"""Architectures whose position IDs start at the padding ID plus 1."""
PACKED_MODEL_TYPES = (*BERT_MODEL_TYPES, *ROBERTA_MODEL_TYPES, "albert", "distilbert", "modernbert")
"""Architectures that support packing. A short probe cannot show this for long sequences."""
PROBE_LENGTHS = (5, 9, 9)
PROBE_TOLERANCE = 1e-4


@dataclass(frozen=True, slots=True, kw_only=True)
class ForwardPlan:
    """The shortcuts that a forward pass takes.

    Attributes:
        is_packed: Whether sequences are packed instead of padded.
        selects_masked: Whether the head is computed only at masked positions.
        fuses_loss: Whether the chunked cross-entropy replaces the output layer.
    """

    is_packed: bool = False
    selects_masked: bool = False
    fuses_loss: bool = False


FORWARD_PLANS = (
    ForwardPlan(is_packed=True, selects_masked=True, fuses_loss=True),
    ForwardPlan(selects_masked=True, fuses_loss=True),
    ForwardPlan(selects_masked=True),
    ForwardPlan(),
)
"""From fastest to slowest. The last one is the plain forward pass."""


class ThirdPartyObjective(MaskedLMObjective):
    """Wraps a Transformers masked language model and computes its loss.

    Args:
        model: The model. With a packed plan, it is switched to packed attention.
        pad_id: ID of the padding token.
        plan: The shortcuts to take.
    """

    def __init__(self, model: PreTrainedModel, pad_id: int, plan: ForwardPlan) -> None:
        super().__init__(model)
        self.plan = plan
        self._pad_id = max(pad_id, 0)
        self.token_multiple = 1
        if plan.is_packed:
            enable_packed_attention(model)

    def forward(
        self, inputs: PackedTensors, num_masked: int, num_word_tokens: int = 0
    ) -> tuple[Tensor, Tensor]:
        """See `MaskedLMObjective.forward`."""
        output_M = self._run_model(inputs)
        if self.plan.fuses_loss:
            total, correct_M = chunked_cross_entropy(
                output_M, *self._get_output_weights(), inputs.targets_M
            )
        else:
            nll_M, correct_M = _score_logits(output_M, inputs.targets_M)
            total = nll_M.sum()
        return total / max(1, num_masked), torch.stack([total.detach(), correct_M.sum()])

    @torch.no_grad()
    def score_tokens(self, inputs: PackedTensors) -> tuple[Tensor, Tensor]:
        """Return each masked token's (M,) loss in nats and top-1 correctness."""
        output_M = self._run_model(inputs)
        if self.plan.fuses_loss:
            return compute_token_losses(output_M, *self._get_output_weights(), inputs.targets_M)
        return _score_logits(output_M, inputs.targets_M)

    def _get_output_weights(self) -> tuple[Tensor, Tensor]:
        """Return the (V, D) weight and the (V,) bias of the output layer."""
        model: Any = self.model
        layer = model.get_output_embeddings()
        bias_V = layer.weight.new_zeros(len(layer.weight)) if layer.bias is None else layer.bias
        return layer.weight, bias_V

    def _run_model(self, inputs: PackedTensors) -> Tensor:
        """Return the masked tokens' (M, V) logits, or (M, D) features if the loss is fused."""
        model: Any = self.model
        arguments, rows_M, columns_M = (self._pack if self.plan.is_packed else self._pad)(inputs)
        features: list[Tensor] = []

        def select_masked(_module: nn.Module, _args: Any, output: Any) -> Any:
            if isinstance(output, Tensor):
                return output[rows_M, columns_M][None]
            if isinstance(output, tuple):
                return (output[0][rows_M, columns_M][None], *output[1:])
            output["last_hidden_state"] = output.last_hidden_state[rows_M, columns_M][None]
            return output

        def intercept_features(_module: nn.Module, args: tuple[Tensor, ...]) -> Tensor:
            features.append(args[0][0])
            return args[0][:, :0].detach()  # the output layer computes nothing

        with assume_padding(rows_M.device), contextlib.ExitStack() as hooks:
            if self.plan.selects_masked:
                module = self._find_last_mixing_module()
                hooks.enter_context(module.register_forward_hook(select_masked))
            if self.plan.fuses_loss:
                module = model.get_output_embeddings()
                hooks.enter_context(module.register_forward_pre_hook(intercept_features))
            logits: Tensor = model(**arguments, return_dict=True).logits
        if not self.plan.fuses_loss:
            return logits[0] if self.plan.selects_masked else logits[rows_M, columns_M]
        (x_MD,) = features
        if torch.is_autocast_enabled(x_MD.device.type):  # LayerNorm returns float32 on GPUs
            return x_MD.to(torch.get_autocast_dtype(x_MD.device.type))
        return x_MD

    def _find_last_mixing_module(self) -> nn.Module:
        """Return the module after which positions no longer interact, so only masked ones matter.

        In most packed models, this excludes the feed-forward network of the last layer.
        """
        encoder: Any = self.model.base_model
        model_type = self.model.config.model_type
        module = encoder
        if self.plan.is_packed and model_type == "distilbert":
            layer = encoder.transformer.layer[-1]
            module = layer.sa_layer_norm
        elif self.plan.is_packed and model_type in (*BERT_MODEL_TYPES, *ROBERTA_MODEL_TYPES):
            layer = encoder.encoder.layer[-1]
            module = layer.attention
        if module is not encoder:
            layer.gradient_checkpointing = False  # the hook is gone when it would be recomputed
        last_module: nn.Module = module
        return last_module

    def _pack(self, inputs: PackedTensors) -> tuple[dict[str, Any], Tensor, Tensor]:
        """Return (1, P) model arguments, and the (M,) rows and columns of the masked tokens."""
        config = self.model.config
        first = config.pad_token_id + 1 if config.model_type in ROBERTA_MODEL_TYPES else 0
        arguments = {
            "input_ids": inputs.ids_P[None],
            "position_ids": inputs.positions_P[None] + first,
            "groups": inputs.groups,
            "fast_dropout": True,
        }
        if config.model_type not in ("distilbert", "modernbert"):
            arguments["token_type_ids"] = torch.zeros_like(inputs.ids_P[None])
        return arguments, torch.zeros_like(inputs.masked_M), inputs.masked_M

    def _pad(self, inputs: PackedTensors) -> tuple[dict[str, Any], Tensor, Tensor]:
        """Return (B, T) model arguments, and the (M,) rows and columns of the masked tokens."""
        rows_P, columns_P = torch.cumsum(inputs.positions_P == 0, 0) - 1, inputs.positions_P
        shape = sum(count for count, _ in inputs.groups), max(size for _, size in inputs.groups)
        ids_BT = inputs.ids_P.new_full(shape, self._pad_id)
        mask_BT = inputs.ids_P.new_zeros(shape)
        ids_BT[rows_P, columns_P] = inputs.ids_P
        mask_BT[rows_P, columns_P] = torch.ones_like(inputs.ids_P)
        arguments = {"input_ids": ids_BT, "attention_mask": mask_BT}
        return arguments, rows_P[inputs.masked_M], columns_P[inputs.masked_M]


def _score_logits(logits_MV: Tensor, targets_M: Tensor) -> tuple[Tensor, Tensor]:
    nll_M = F.cross_entropy(logits_MV.float(), targets_M, reduction="none")
    return nll_M, logits_MV.argmax(1) == targets_M


def make_third_party_objective(
    model: PreTrainedModel, specials: SpecialTokenIds, text_ids: NDArray[np.int64]
) -> ThirdPartyObjective:
    """Return the fastest objective that reproduces the model's plain forward pass on a probe batch.

    Args:
        model: A masked language model, in float32 on the CPU.
        specials: Special token IDs.
        text_ids: Token IDs from which the probe batch is sampled.

    Raises:
        UserError: The model needs more inputs than token IDs and an attention mask.
    """
    probe = _make_probe(specials, text_ids)
    attention = model.config._attn_implementation
    plain = ThirdPartyObjective(model, specials.pad, FORWARD_PLANS[-1]).eval()
    with quiet_transformers():
        try:
            expected_M, _ = plain.score_tokens(probe)
        except Exception as error:  # models share no exception type
            raise UserError(
                f"cannot run the {model.config.model_type} model on token IDs: "
                f"{summarize_error(error)}",
                "use a text encoder such as google-bert/bert-base-uncased",
            ) from error
        objective = plain
        for plan in FORWARD_PLANS[:-1]:
            if plan.is_packed and model.config.model_type not in PACKED_MODEL_TYPES:
                continue
            candidate = ThirdPartyObjective(model, specials.pad, plan).eval()
            if _reproduces(candidate, probe, expected_M):
                objective = candidate
                break
            model.config._attn_implementation = attention
        objective.has_unused_parameters = _has_unused_parameters(model, objective(probe, 1)[0])
    return objective


def supports_bfloat16(
    objective: ThirdPartyObjective, specials: SpecialTokenIds, text_ids: NDArray[np.int64]
) -> bool:
    """Return whether a model on the CPU runs under bfloat16 autocast, unlike e.g. DeBERTa v1."""
    try:
        with quiet_transformers(), torch.autocast("cpu", torch.bfloat16):
            objective.score_tokens(_make_probe(specials, text_ids))
    except RuntimeError:
        return False
    return True


def _make_probe(specials: SpecialTokenIds, text_ids: NDArray[np.int64]) -> PackedTensors:
    """Return a few short sequences of random tokens, of which every second one is predicted."""
    sizes = np.array(PROBE_LENGTHS)
    ids_N = make_rng(0, "probe").choice(text_ids, sizes.sum())
    targets_N = np.where(np.arange(len(ids_N)) % 2, -1, ids_N[::-1])
    tokens = MaskedTokens(ids_N, targets_N, None, np.zeros_like(ids_N), sizes)
    batch = pack_sequences(tokens, *split_into_sequences(sizes, sizes.max()), specials, None)
    return move_batch_to_device(batch, "cpu", multiple=1)


def _reproduces(objective: ThirdPartyObjective, probe: PackedTensors, expected_M: Tensor) -> bool:
    """Return whether the objective runs on the probe batch and gives the expected token losses."""
    try:
        nll_M, _ = objective.score_tokens(probe)
        return torch.allclose(nll_M, expected_M, rtol=PROBE_TOLERANCE, atol=PROBE_TOLERANCE)
    except Exception:  # noqa: BLE001 - a shortcut can fail in any way on an unknown model
        return False


def _has_unused_parameters(model: nn.Module, loss: Tensor) -> bool:
    """Return whether a trainable parameter is missing from the loss's autograd graph."""
    unused = {id(param) for param in model.parameters() if param.requires_grad}
    pending: list[Any] = [loss.grad_fn]
    visited = set()
    while pending:
        node = pending.pop()
        if node is not None and node not in visited:
            visited.add(node)
            unused.discard(id(getattr(node, "variable", None)))
            pending += [parent for parent, _ in node.next_functions]
    return bool(unused)
