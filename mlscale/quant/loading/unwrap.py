"""Taking a state dict out of what people save it in: training dicts, Lightning, wrappers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.core.report.numbers import counted
from mlscale.quant.loading.checkpoint import Weights
from mlscale.quant.loading.configs import find_settings
from mlscale.quant.loading.words import listed

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path


KNOWN = (
    "model",
    "model_state_dict",
    "state_dict",
    "module",
    "net",
    "ema",
    "model_state",
    "network",
    "weights",
    "params",
    "model_ema",
    "ema_model",
    "ema_state_dict",
    "state_dict_ema",
    "generator",
    "student",
    "teacher",
)
"""Keys under which training loops keep a model, the likeliest first."""
LIGHTNING = ("pytorch-lightning_version", "hyper_parameters", "hparams_name", "callbacks", "loops")
MOST_LEVELS = 4


def unwrap(content: Any, path: Path) -> Weights:
    """Return the tensors by name in what a file held, and the settings beside them.

    Raises:
        UserError: There are no named weights in it; the error says what there is.
    """
    settings = find_settings(content) if isinstance(content, Mapping) else {}
    if isinstance(content, nn.Module):
        return _of_module(content)
    if not isinstance(content, Mapping):
        raise _no_dict(content, path)
    kind, notes = "state dict", list[str]()
    for _ in range(MOST_LEVELS):
        key = _wrapper(content, notes)
        if key is None:
            break
        if kind == "state dict":
            is_lightning = key == "state_dict" and any(name in content for name in LIGHTNING)
            kind = "lightning" if is_lightning else "training dict"
        content = content[key]
        if isinstance(content, nn.Module):
            found = _of_module(content)
            return Weights(
                kind=kind,
                state=found.state,
                settings={**settings, **found.settings},
                notes=(*notes, *found.notes),
            )
    return Weights(
        kind=kind, state=_tensors(content, path, notes), settings=settings, notes=tuple(notes)
    )


def _of_module(module: Any) -> Weights:
    config = getattr(module, "config", None)
    to_dict = getattr(config, "to_dict", None)
    return Weights(
        kind="state dict",
        state={name: tensor.detach() for name, tensor in module.state_dict().items()},
        settings=to_dict() if callable(to_dict) else {},
        notes=(f"the file holds a whole {type(module).__name__}: only its weights are used",),
    )


def _no_dict(content: Any, path: Path) -> UserError:
    what = "a single tensor" if isinstance(content, Tensor) else f"a {type(content).__name__}"
    return UserError(
        f"{path} holds {what}, not weights by name",
        "save one with torch.save(model.state_dict(), 'model.pt')",
    )


def _wrapper(content: Mapping[Any, Any], notes: list[str]) -> Any | None:
    """Return the key under which the weights are, or None when they are `content` itself."""
    known = [key for key in KNOWN if key in content and _has_tensors(content[key])]
    if known:
        if known[1:]:
            notes.append(f"the file holds {listed(known)}: {known[0]} is used")
        return known[0]
    if any(_is_tensor(value) for value in content.values()):
        return None
    nested = [
        key
        for key, value in content.items()
        if _has_tensors(value) and not _is_optimizer(value) and "optim" not in str(key).lower()
    ]
    if len(nested) == 1 and not _is_optimizer(content):
        notes.append(f"the weights are taken from {nested[0]!r} in the file")
        return nested[0]
    return None


def _tensors(content: Mapping[Any, Any], path: Path, notes: list[str]) -> dict[str, Tensor]:
    if not content:
        raise UserError(f"{path} holds an empty dict", "save model.state_dict()")
    if _is_optimizer(content) or any(
        _is_optimizer(value) and not _has_own_tensors(content) for value in content.values()
    ):
        raise UserError(
            f"{path} holds the state of an optimizer and no weights",
            "give the file with the model's weights, saved beside it",
        )
    if any(_is_tensor(value) and not isinstance(key, str) for key, value in content.items()):
        raise UserError(f"{path} holds tensors without names", "save model.state_dict()")
    tensors = {key: value.detach() for key, value in content.items() if _is_tensor(value)}
    if not tensors:
        tensors = _joined(content, notes)
    if not tensors:
        keys = listed(str(key) for key in content)
        raise UserError(f"{path} holds no tensors, only {keys}", "give the file with the weights")
    others = [str(key) for key, value in content.items() if not _holds(value)]
    if others and _has_own_tensors(content):
        notes.append(f"left out, being no tensors: {listed(others)}")
    return tensors


def _joined(content: Mapping[Any, Any], notes: list[str]) -> dict[str, Tensor]:
    """Return the tensors of several state dicts in one, as of an encoder and a decoder."""
    parts = {
        str(key): value
        for key, value in content.items()
        if isinstance(value, Mapping)
        and _has_own_tensors(value)
        and "optim" not in str(key).lower()
    }
    if parts:
        notes.append(f"{counted(len(parts), 'part')} of the file put together: {listed(parts)}")
    return {
        f"{part}.{name}": tensor.detach()
        for part, tensors in parts.items()
        for name, tensor in tensors.items()
        if _is_tensor(tensor)
    }


def _is_tensor(value: Any) -> bool:
    return isinstance(value, Tensor)


def _holds(value: Any) -> bool:
    return _is_tensor(value) or (isinstance(value, Mapping) and _has_own_tensors(value))


def _has_own_tensors(value: Mapping[Any, Any]) -> bool:
    return any(_is_tensor(each) for each in value.values())


def _has_tensors(value: Any, levels: int = MOST_LEVELS) -> bool:
    """Return whether a value is a module or a mapping with tensors somewhere below."""
    if isinstance(value, nn.Module):
        return True
    if not isinstance(value, Mapping) or not levels:
        return False
    return _has_own_tensors(value) or any(_has_tensors(each, levels - 1) for each in value.values())


def _is_optimizer(value: Any) -> bool:
    return isinstance(value, Mapping) and "param_groups" in value


WRAPPERS = {
    "_orig_mod": "torch.compile",
    "_fsdp_wrapped_module": "FSDP",
    "_checkpoint_wrapped_module": "activation checkpointing",
    "_forward_module": "a wrapper",
}
"""Parts of names that no model uses itself, and who puts them there, wherever they stand."""
PARALLEL = "module."
"""What DataParallel puts before all names."""


def without_wrappers(state: Mapping[str, Tensor]) -> tuple[Mapping[str, Tensor], tuple[str, ...]]:
    """Return tensors by names without wrappers, and a note on what was taken off.

    Args:
        state: Tensors by the file's names; returned as it is when there is nothing to take off,
            or when two names would become one.
    """
    renamed = {name: _plain(name) for name in state}
    while renamed and all(name.startswith(PARALLEL) for name in renamed.values()):
        renamed = {name: plain.removeprefix(PARALLEL) for name, plain in renamed.items()}
    if len(set(renamed.values())) < len(renamed) or all(old == new for old, new in renamed.items()):
        return state, ()
    return (
        {new: state[old] for old, new in renamed.items()},
        (f"taken off the names of tensors: {listed(_taken(renamed.items()))}",),
    )


def _plain(name: str) -> str:
    return ".".join(part for part in name.split(".") if part not in WRAPPERS)


def _taken(pairs: Iterable[tuple[str, str]]) -> list[str]:
    taken = {part: None for old, _ in pairs for part in old.split(".") if part in WRAPPERS}
    parallel = any(_plain(old) != new for old, new in pairs)
    return [f"{part}." for part in taken] + ([PARALLEL] if parallel else [])
