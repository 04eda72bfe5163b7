"""What `--format onnx` supports, and the names by which `--keep` selects its layers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn

from mlscale.core.data.model_files import MODULE_LIST_FILE
from mlscale.core.errors import UserError
from mlscale.quant.calibration.decoder_targets import is_encoder_decoder
from mlscale.quant.loading.checkpoint import Checkpoint, takes_text
from mlscale.quant.loading.sentence_modules import read_module_list
from mlscale.quant.quantize.auxiliary_files import find_auxiliary_files
from mlscale.quant.quantize.keep import resolve_kept_layers
from mlscale.quant.structure.linears import find_linears

ONNX_FILE = "model.onnx"
USAGE_FILE = "usage.py"
PREPROCESSING_FILE = "preprocessing.json"
LABELS_FILE = "labels.json"
TOKENIZER_FILE = "tokenizer.json"
WRITTEN_FILES = (ONNX_FILE, USAGE_FILE, PREPROCESSING_FILE, LABELS_FILE)
MAX_SUGGESTED_WEIGHTS = 10**9
"""The output of another format mentions this one for models up to this size."""


def _find_obstacle(checkpoint: Checkpoint) -> UserError | None:
    model: Any = checkpoint.model
    name = type(model).__name__
    if checkpoint.module is not None:
        return None
    # A causal reranker scores a pair in one pass.
    if (model.can_generate() and checkpoint.sentence_model is None) or is_encoder_decoder(model):
        kind = "generates text" if model.can_generate() else "has a decoder"
        return UserError(
            f"--format onnx does not support {name}, because it {kind}",
            "use --format gguf for llama.cpp, or --format compressed-tensors for vLLM and "
            "Transformers",
        )
    if model.main_input_name not in ("input_ids", "pixel_values"):
        return UserError(
            f"--format onnx does not support {name}, because it takes neither text nor images",
            "omit --format onnx, or return the module and its batches from --model-factory",
        )
    if not takes_text(model) and (
        modules := find_auxiliary_files(checkpoint).get(MODULE_LIST_FILE)
    ):
        names = (entry["type"].rpartition(".")[2] for entry in read_module_list(modules))
        return UserError(
            f"--format onnx exports the modules {', '.join(names)} only for a text model",
            "omit --format onnx",
        )
    return None


def check_model(checkpoint: Checkpoint) -> None:
    """Raise a `UserError` for a generative model, or one whose inputs are unsupported."""
    if obstacle := _find_obstacle(checkpoint):
        raise obstacle


def is_worth_suggesting(checkpoint: Checkpoint, num_weights: int) -> bool:
    """Return whether a model is small, and of a kind that the format supports."""
    return num_weights <= MAX_SUGGESTED_WEIGHTS and _find_obstacle(checkpoint) is None


def resolve_kept_names(keep: Sequence[str], model: nn.Module, exported: nn.Module) -> set[str]:
    """Return the layers of `--keep` by their names in `exported`, which may be a part of `model`.

    Raises:
        UserError: A file is invalid, or a name or pattern matches no layer.
    """
    prefix = next((f"{name}." for name, part in model.named_modules() if part is exported), "")
    own = [name for names in name_layers(exported).values() for name in names]
    # The probe names the layers within the whole model, and lists its head.
    known = dict.fromkeys(
        [*own, *(name for names in name_layers(model).values() for name in names)]
    )
    return {name.removeprefix(prefix) for name in resolve_kept_layers(keep, list(known), ())}


def name_layers(model: nn.Module) -> dict[int, list[str]]:
    """Return the layers that each weight belongs to, by its `id`, with the names of the probe."""
    names: dict[int, list[str]] = {}
    for linear in find_linears(model).linears:
        if linear.name != linear.module_name:  # a part of a module, such as "attention.q"
            names.setdefault(id(getattr(linear.module, linear.parameter)), []).append(linear.name)
    parts = set(names)
    for name, param in model.named_parameters(remove_duplicate=False):
        if param.dim() > 1 and id(param) not in parts:
            owner, _, attribute = name.partition(".parametrizations.")[0].rpartition(".")
            is_weight = ".parametrizations." not in name and attribute.startswith("weight")
            layer = owner if is_weight else name.partition(".parametrizations.")[0]
            names.setdefault(id(param), []).append(layer)
    return names
