"""Call the `--model-factory` function and load a checkpoint into the module that it returns."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.core.seeding import list_accelerators, seed_torch_rngs
from mlscale.core.user_code.loading import load_user_function, translate_user_errors
from mlscale.quant.custom.batches import UserBatches, read_batches
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.checkpoint import (
    Checkpoint,
    ModelIdentification,
    ModuleSource,
    count_tensor_bytes,
)
from mlscale.quant.loading.checks import BUFFER_NAME_PATTERN, check_finite
from mlscale.quant.loading.contents import drop_tied_weights, locate_checkpoint, read_weights
from mlscale.quant.loading.tensor_names import (
    count_unused_matrices,
    describe_shape_mismatch,
    find_wrapper_prefix,
)
from mlscale.quant.loading.unwrap import strip_wrapper_names
from mlscale.quant.options import CheckpointConfig
from mlscale.quant.runtime.computed_weights import store_computed_weights

MODEL_FACTORY_FLAG = "--model-factory"
FACTORY_RETURN_HINT = (
    "the factory must return (module, batches), e.g. (model, [torch.rand(8, 3, 224, 224)])"
)


def load_custom_model(
    config: CheckpointConfig,
    reference: str,
    num_batches: int,
    run: Run,
    *,
    keep_copy: bool = False,
    min_held_out: int = 0,
) -> tuple[Checkpoint, UserBatches]:
    """Build the user's module, load `--ckpt` into it, and read its example batches.

    With `keep_copy`, a copy of the module is kept for verifying an export, so that the factory does
    not have to load its data twice. The unread batches are kept too, for evaluating it. For
    `min_held_out`, see `read_batches`.

    Raises:
        UserError: The factory fails or returns something else, or the weights do not fit.
    """
    source = locate_checkpoint(config.ckpt, run, config.revision, config.subfolder)
    factory = load_user_function(reference, MODEL_FACTORY_FLAG)
    if source.format == "gguf":
        raise UserError(
            f"{MODEL_FACTORY_FLAG} cannot load the GGUF file {source.file}",
            f"omit {MODEL_FACTORY_FLAG}",
        )
    weights = read_weights(source, trust=config.trust)

    label = f"{MODEL_FACTORY_FLAG} {reference}"

    def call_factory(max_batches: int) -> tuple[nn.Module, UserBatches]:
        with seed_torch_rngs(config.seed, *list_accelerators()):  # random batches follow --seed
            with translate_user_errors(label):
                returned = factory()
            module, batches = _unpack(returned, label)
            return module, read_batches(
                batches,
                module,
                max_batches,
                reference,
                keeps_rest=keep_copy,
                min_held_out=min_held_out,
            )

    model, examples = call_factory(num_batches)
    copies = []
    if keep_copy:
        # Copying fails for locks, open files and the weights of `nn.utils.weight_norm`.
        with contextlib.suppress(Exception):
            copies.append(copy.deepcopy(model))
    prefix = load_weights(model, weights.state, source.file)
    notes = list(weights.notes)
    unused = {name: x for name, x in weights.state.items() if not name.startswith(prefix)}
    if prefix:
        ignored = f"; ignored {format_name_list(unused, 3)}" if unused else ""
        notes.append(f"loaded the tensors under the prefix {format_name_list([prefix])}{ignored}")
    store_computed_weights(model)
    tensors = {
        name: tensor
        for name, tensor in model.state_dict().items()
        if isinstance(tensor, Tensor) and tensor.is_floating_point() and tensor.numel()
    }
    check_finite({name: param.detach() for name, param in model.named_parameters()}, source.file)
    for note in notes:
        run.note(note)
    checkpoint = Checkpoint(
        path=source.path,
        kind=weights.kind,
        family=None,
        model=model,
        state=drop_tied_weights(tensors)[0],
        config=None,
        tokenizer=None,
        why_no_model="",
        weights_note="",
        notes=tuple(notes),
        identification=ModelIdentification(config_source=label),
        unused_tensors=unused,
        unused_matrices=count_unused_matrices(unused),
        module=ModuleSource(
            build=lambda: copies.pop() if copies else call_factory(1)[0],
            prefix=prefix,
            num_stored_bytes=count_tensor_bytes(
                tensor for name, tensor in weights.state.items() if name.startswith(prefix)
            ),
        ),
    )
    return checkpoint, examples


def _unpack(returned: Any, label: str) -> tuple[nn.Module, Any]:
    """Validate the factory's return value; the module is returned in float32 on the CPU."""
    if not isinstance(returned, tuple | list) or len(returned) != 2:
        raise UserError(
            f"{label} returned {type(returned).__name__}, not a pair (module, batches)",
            FACTORY_RETURN_HINT,
        )
    model, batches = returned
    if not isinstance(model, nn.Module):
        raise UserError(
            f"{label} returned {type(model).__name__} as its module, expected an nn.Module",
            FACTORY_RETURN_HINT,
        )
    model = getattr(model, "_orig_mod", model)  # torch.compile
    if isinstance(model, nn.DataParallel | nn.parallel.DistributedDataParallel):
        model = model.module
    if any(isinstance(module, torch.jit.ScriptModule) for module in model.modules()):
        raise UserError(
            f"{label} returned a TorchScript module, whose layers cannot be instrumented",
            "return the eager nn.Module that it was compiled from",
        )
    with translate_user_errors(f"moving the module of {label} to the CPU"):
        model.to("cpu").float().eval()
    return model, batches


def load_weights(model: nn.Module, state: Mapping[str, Tensor], path: Path) -> str:
    """Load a state dict strictly, apart from a wrapper's prefix, and return that prefix.

    Raises:
        UserError: A tensor is missing, unexpected, or has another shape.
    """
    model_state = {
        name: tensor
        for name, tensor in model.state_dict(keep_vars=True).items()
        if isinstance(tensor, Tensor)
    }
    names = dict(zip(strip_wrapper_names(model_state)[0], model_state, strict=True))
    prefix = find_wrapper_prefix(state, names)
    renamed_state = {
        names.get(name.removeprefix(prefix), name.removeprefix(prefix)): tensor
        for name, tensor in state.items()
        if name.startswith(prefix)
    }
    problem = f"{path} does not match the {type(model).__name__} of {MODEL_FACTORY_FLAG}"
    hint = "the factory must build the architecture that the checkpoint was saved from"
    for name, tensor in renamed_state.items():
        if name not in model_state or nn.parameter.is_lazy(model_state[name]):
            continue
        if model_state[name].shape != tensor.shape:
            raise UserError(
                f"{problem}: "
                f"{describe_shape_mismatch(name, tensor.shape, model_state[name].shape)}",
                hint,
            )
        if model_state[name].is_floating_point() and not tensor.is_floating_point():
            raise UserError(f"{path} stores {name} as {tensor.dtype}", "pass unquantized weights")
    versioned_state = model.state_dict(keep_vars=True)  # MNASNet requires its version metadata
    versioned_state.clear()
    versioned_state.update(renamed_state)
    with translate_user_errors(f"loading {path} into {type(model).__name__}"):
        report = model.load_state_dict(versioned_state, strict=False)
    loaded = {
        id(model_state[name]) for name in renamed_state if name in model_state
    }  # tied weights may be saved once
    missing = [
        name
        for name in report.missing_keys
        if name in model_state
        and id(model_state[name]) not in loaded
        and not _is_constant(name, model_state[name])
    ]
    if missing:
        raise UserError(f"{problem}: missing keys: {format_name_list(missing, 3)}", hint)
    if unexpected := [
        name for name in report.unexpected_keys if not BUFFER_NAME_PATTERN.fullmatch(name)
    ]:
        raise UserError(f"{problem}: unexpected keys: {format_name_list(unexpected, 3)}", hint)
    return prefix


def _is_constant(name: str, tensor: Tensor) -> bool:
    return not isinstance(tensor, nn.Parameter) and bool(BUFFER_NAME_PATTERN.fullmatch(name))
