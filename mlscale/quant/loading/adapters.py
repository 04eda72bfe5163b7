"""Merge a LoRA adapter into its base model with PEFT.

An adapter is either the output of PEFT's `save_pretrained`, or the full state dict of a
`PeftModel`. Both need `adapter_config.json`, which holds the scaling factor.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.transformers_models import quiet_transformers
from mlscale.quant.loading.checks import check_finite
from mlscale.quant.loading.configs import read_config
from mlscale.quant.loading.contents import drop_tied_weights
from mlscale.quant.loading.formatting import format_name_list, sanitize_for_display
from mlscale.quant.streaming.tensor import LazyTensor, defer_operations, to_lazy

if TYPE_CHECKING:
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.loading.contents import WeightsFile

ADAPTER_CONFIG_FILE = "adapter_config.json"
PEFT_PREFIX = "base_model.model."
LORA_TENSOR_PATTERN = re.compile(r"(.*\.lora_(?:embedding_)?[AB]|.*\.lora_magnitude_vector)(\..*)?")
SAVED_MODULE_PATTERN = re.compile(r"\.modules_to_save\.[^.]+")


@dataclass(frozen=True, slots=True, kw_only=True)
class LoraAdapter:
    """A LoRA adapter.

    Args:
        path: The file or directory that the user named.
        settings: The content of `adapter_config.json`.
        lora: The low-rank tensors, named as `save_pretrained` names them, without PEFT's prefix.
        full: Complete tensors, e.g. a classifier, named as in the base model.
        includes_base: Whether `full` contains the whole base model.
    """

    path: Path
    settings: Mapping[str, Any]
    lora: Mapping[str, Tensor]
    full: Mapping[str, Tensor]
    includes_base: bool

    @property
    def targets(self) -> list[str]:
        """Names of the adapted layers."""
        return list(dict.fromkeys(name.partition(".lora_")[0] for name in self.lora))


def find_adapter(source: WeightsFile, state: Mapping[str, Tensor]) -> LoraAdapter | None:
    """Return the adapter in a state dict, or None if it is an ordinary model.

    Raises:
        UserError: The adapter is not LoRA, its config is missing, or PEFT is not installed.
    """
    has_lora = any(LORA_TENSOR_PATTERN.fullmatch(name) for name in state)
    if not has_lora and not source.file.name.startswith("adapter_model."):
        return None
    settings = _read_settings(source)
    if not has_lora:
        raise UserError(f"{source.file} contains no LoRA weights")
    lora, full, adapter_names = {}, {}, set[str]()
    for name, tensor in state.items():
        base_name = name.partition(PEFT_PREFIX)[2] or name
        if match := LORA_TENSOR_PATTERN.fullmatch(base_name):
            parts = (match[2] or "").split(".")[1:]
            adapter_names.update(part for part in parts if part not in ("weight", "bias"))
            suffixes = [
                part for part in parts if part in ("weight", "bias") and "vector" not in base_name
            ]
            lora[".".join([match[1], *suffixes])] = tensor
        elif ".original_module." not in base_name:
            full[SAVED_MODULE_PATTERN.sub("", base_name).replace(".base_layer.", ".")] = tensor
    if len(adapter_names) > 1:
        raise UserError(
            f"{source.file} contains several adapters: {format_name_list(sorted(adapter_names))}",
            "save the one to use with save_pretrained",
        )
    check_finite(lora, source.file)
    # The state dict of a PeftModel has the adapter's name in its keys; save_pretrained removes it.
    targets = {name.partition(".lora_")[0] for name in lora}
    includes_base = bool(adapter_names) and all(f"{target}.weight" in full for target in targets)
    return LoraAdapter(
        path=source.path, settings=settings, lora=lora, full=full, includes_base=includes_base
    )


def _read_settings(source: WeightsFile) -> Mapping[str, Any]:
    path = source.folder / ADAPTER_CONFIG_FILE
    if not path.is_file():
        raise UserError(
            f"{source.file} contains an adapter, but {ADAPTER_CONFIG_FILE} with its lora_alpha is "
            "missing",
            "save the adapter with PEFT's save_pretrained, and pass that directory",
        )
    settings = read_config(path, ADAPTER_CONFIG_FILE).settings
    if settings.get("peft_type") != "LORA" or settings.get("megatron_config"):
        kind = "Megatron" if settings.get("megatron_config") else settings.get("peft_type")
        raise UserError(
            f"{source.path} is a {sanitize_for_display(str(kind))} adapter; only LoRA adapters "
            "are merged",
            "merge it with PEFT's merge_and_unload, and save the result",
        )
    if find_spec("peft") is None:
        raise UserError("merging a LoRA adapter requires PEFT", "pip install 'mlscale[lora]'")
    return settings


def overlay_weights(
    base: Mapping[str, Tensor], adapter: LoraAdapter, prefix: str
) -> Mapping[str, Tensor]:
    """Return a base model's state dict, overridden by the adapter's full tensors.

    Args:
        base: State dict of the base model.
        adapter: Adapter whose full tensors take precedence.
        prefix: The model's `base_model_prefix`, which either set of names may lack.
    """
    replaced = {name.removeprefix(f"{prefix}.") for name in adapter.full}
    base_tensors = {
        name: tensor
        for name, tensor in base.items()
        if name.removeprefix(f"{prefix}.") not in replaced
    }
    return {**base_tensors, **adapter.full}


def merge_adapter(checkpoint: Checkpoint, adapter: LoraAdapter) -> Checkpoint:
    """Add an adapter's low-rank updates to the weights of a checkpoint's model.

    Raises:
        UserError: No model could be built, or the adapter is incompatible with it.
    """
    hint = "pass the adapter's base model to --base-model"
    model: Any = checkpoint.model
    if model is None:
        raise UserError(f"cannot merge {adapter.path}: {checkpoint.why_no_model}", hint)
    # An adapter that was trained without a task head names modules relative to the backbone.
    root = model if adapter.targets[0] in dict(model.named_modules()) else model.base_model
    try:
        with quiet_transformers():
            _untie_targets(model, root, adapter)
            _merge(root, adapter)
    except Exception as error:  # noqa: BLE001 - PEFT raises many types for a bad config
        reason = sanitize_for_display(" ".join(str(error).split()) or summarize_error(error), 240)
        raise UserError(
            f"the adapter {adapter.path} does not fit {type(model).__name__}: {reason}", hint
        ) from None
    model.eval().requires_grad_()
    state, _ = drop_tied_weights(model.state_dict())
    note = f"merged the LoRA adapter into {len(adapter.targets)} layers of {type(model).__name__}"
    merged = replace(checkpoint, path=adapter.path, kind="lora adapter", state=state)
    return replace(merged, preprocessing_folder=checkpoint.folder).with_notes(note)


def _untie_targets(model: Any, root: Any, adapter: LoraAdapter) -> None:
    """Give adapted layers their own weight, since an update must not reach a tied layer."""
    uses = Counter(param.data_ptr() for _, param in model.named_parameters(remove_duplicate=False))
    for name in adapter.targets:
        module = root.get_submodule(name)
        if uses[module.weight.data_ptr()] > 1:
            with defer_operations():
                module.weight = nn.Parameter(module.weight.detach().clone())
            model.config.tie_word_embeddings = False
            model.all_tied_weights_keys = {}


def _merge(model: Any, adapter: LoraAdapter) -> None:
    import peft

    # Complete tensors are already in the model, so PEFT only has to handle the low-rank ones.
    overrides: dict[str, Any] = {"task_type": None, "modules_to_save": None, "bias": "none"}
    if adapter.includes_base:  # initializations such as PiSSA have already changed these weights
        overrides["init_lora_weights"] = True
    config = peft.LoraConfig.from_peft_type(**{**adapter.settings, **overrides})
    wrapped = peft.get_peft_model(model, config)
    state = {f"{PEFT_PREFIX}{name}": tensor.float() for name, tensor in adapter.lora.items()}
    report: Any = peft.set_peft_model_state_dict(wrapped, state)
    if report.unexpected_keys:
        raise ValueError(
            "the model has no layer for the adapter weights "
            f"{format_name_list(report.unexpected_keys, 2)}"
        )
    if missing := [name for name in report.missing_keys if LORA_TENSOR_PATTERN.fullmatch(name)]:
        raise ValueError(f"the adapter is missing the LoRA weights {format_name_list(missing, 2)}")
    if any(isinstance(param, LazyTensor) for param in wrapped.parameters()):
        # Lazy factors make their product lazy, so no update of a whole weight stays in memory.
        for name, param in list(wrapped.named_parameters()):
            if LORA_TENSOR_PATTERN.fullmatch(name):
                owner, _, attribute = name.rpartition(".")
                lazy_param = nn.Parameter(to_lazy(param), requires_grad=False)
                wrapped.get_submodule(owner).register_parameter(attribute, lazy_param)
    with defer_operations():
        wrapped.merge_and_unload(safe_merge=True)
