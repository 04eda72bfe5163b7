"""Settings of an architecture: where they lie, and what they say under their many names.

They are named by the user, lie beside the file, or inside it.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError, one_line
from mlscale.quant.loading.kinds import cannot_read, regular_size
from mlscale.quant.loading.words import amount

if TYPE_CHECKING:
    from pathlib import Path


MOST_CONFIG_BYTES = 16 * 2**20
BESIDE = ("config.json", "params.json")
"""transformers' name and Meta's."""
EMBEDDED = "settings inside the file"
NEVER = frozenset(
    {
        "auto_map",
        "custom_pipelines",
        "quantization_config",
        "compression_config",
        "attn_implementation",
        "_attn_implementation",
        "_attn_implementation_internal",
        "experts_implementation",
        "_experts_implementation",
        "fusion_config",
        "kernel_config",
        "use_kernels",
        "distributed_config",
        "transformers_weights",
        "dtype",
        "torch_dtype",
        "name_or_path",
        "_name_or_path",
    }
)
"""Settings that name code, kernels, other files or number formats. None is followed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """Settings, and where they are from.

    Args:
        settings: {} when there are none.
        source: In words, as in "config.json".
        is_config: Whether they are an architecture's alone, not a training run's too.
        was_quantised: Whether they say that the weights are quantized.
        notes: What is to be said of them.
    """

    settings: Mapping[str, Any]
    source: str
    is_config: bool
    was_quantised: bool = False
    notes: tuple[str, ...] = ()

    @property
    def model_type(self) -> str | None:
        """What transformers calls the architecture, None where that is not said."""
        value = self.settings.get("model_type")
        return value if isinstance(value, str) and value else None


def find_config(
    path: Path, inside: Mapping[str, Any], config: Path | None, heads: int | None
) -> Found:
    """Return the settings for a checkpoint: the user's, else those beside it, else those inside.

    Raises:
        UserError: The user's file cannot be read, or `heads` contradicts the settings.
    """
    found = _named(config) if config else _beside(path)
    if found is None:
        found = find_embedded_config(inside)
    elif inside and not found.is_config:
        merged = {**inside, **found.settings}
        found = _cleaned(merged, found.source, is_config=False)
    stated = known_of(found.settings, None).heads
    if heads and found.is_config and stated and stated != heads:
        raise UserError(
            f"--heads {heads} contradicts {found.source}, which says {stated}",
            "leave --heads out, or name another --model-config FILE",
        )
    return found


def _named(config: Path) -> Found:
    path = config / "config.json" if config.is_dir() else config
    return read_config(path, f"--model-config {path}")


def read_config(path: Path, source: str) -> Found:
    """Read a model config file; `source` describes it in messages.

    Raises:
        UserError: The file cannot be read.
    """
    return _cleaned(_read(path), source, is_config=True)


def find_embedded_config(settings: Mapping[str, Any]) -> Found:
    """Return the settings stored inside a training checkpoint as a config."""
    return _cleaned(settings, EMBEDDED, is_config=_is_config(settings))


def without_script_arguments(config: Found) -> Found:
    """Demote stored settings to hints if they only name a `model_type`, as training scripts do."""
    settings = config.settings
    is_from_transformers = "transformers_version" in settings or "architectures" in settings
    has_sizes = _whole(settings, HEADS) and settings.keys() & {"vocab_size", "hidden_size"}
    if config.source != EMBEDDED or is_from_transformers or has_sizes:
        return config
    hints = {key: value for key, value in settings.items() if key != "model_type"}
    return replace(config, settings=hints, is_config=False)


def _beside(path: Path) -> Found | None:
    """Return the settings beside a checkpoint; a file that is none of ours is left alone."""
    folder = path if path.is_dir() else path.parent
    for name in BESIDE:
        if not (folder / name).exists():
            continue
        try:
            settings = _read(folder / name)
        except UserError:
            if folder == path:
                raise
            continue
        if _is_config(settings) or known_of(settings, None).heads:
            return _cleaned(settings, name, is_config=name == "config.json")
    return None


def _is_config(settings: Mapping[str, Any]) -> bool:
    return isinstance(settings.get("model_type"), str)


def _read(path: Path) -> dict[str, Any]:
    if regular_size(path) > MOST_CONFIG_BYTES:
        raise UserError(f"{path} is larger than {amount(MOST_CONFIG_BYTES)}: no config of a model")
    try:
        content = json.loads(path.read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise cannot_read(path, error) from None
    except (ValueError, RecursionError) as error:
        raise UserError(f"{path} is not readable JSON: {one_line(error)}") from None
    if not isinstance(content, dict):
        raise UserError(f"{path} holds no settings: a JSON object is needed")
    return content


def _cleaned(settings: Mapping[str, Any], source: str, *, is_config: bool) -> Found:
    notes = []
    if settings.get("auto_map"):
        notes.append(f"{source} names code of its own (auto_map), which is not run")
    return Found(
        settings=without_unfollowed(settings),
        source=source,
        is_config=is_config,
        was_quantised=bool(settings.get("quantization_config")),
        notes=tuple(notes),
    )


def without_unfollowed(value: Any, levels: int = 6) -> Any:
    """Return settings without those that are never followed, at any depth."""
    if isinstance(value, dict) and levels:
        return {
            key: without_unfollowed(each, levels - 1)
            for key, each in value.items()
            if key not in NEVER
        }
    return value


KEYS = (
    "model_args",
    "model_config",
    "config",
    "hyper_parameters",
    "hparams",
    "cfg",
    "args",
    "params",
)
"""Where training loops keep them, those of the model before those of the training."""
MOST_DICTS = 200
MOST_LEVELS = 4

HEADS = (
    "num_attention_heads",
    "n_head",
    "n_heads",
    "num_heads",
    "nhead",
    "attention_heads",
    "heads",
)
NORM_EPS = ("rms_norm_eps", "layer_norm_eps", "layer_norm_epsilon", "norm_eps")
ROTARY_BASE = ("rope_theta", "rotary_emb_base", "rope_base")
ACTIVATION = ("hidden_act", "activation_function", "activation")
POSITIONS = (
    "max_position_embeddings",
    "block_size",
    "n_positions",
    "max_seq_len",
    "context_length",
    "n_ctx",
)
LAYERS = ("num_hidden_layers", "n_layer", "n_layers", "num_layers")


def find_settings(content: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the settings in a training dict, {} without any.

    A dict that names its `model_type`, as transformers' configs do, is returned alone. Otherwise
    all are merged, the first of a name being kept.
    """
    found: list[Mapping[Any, Any]] = []
    for key in KEYS:
        if key in content:
            _collect(content[key], found, MOST_LEVELS)
    for each in found:
        if isinstance(each.get("model_type"), str):
            return {str(key): value for key, value in each.items()}
    merged: dict[str, Any] = {}
    for each in found:
        for key, value in each.items():
            if isinstance(key, str) and isinstance(value, str | int | float | bool | list):
                merged.setdefault(key, value)
    return merged


def _collect(value: Any, found: list[Mapping[Any, Any]], levels: int) -> None:
    if isinstance(value, argparse.Namespace | SimpleNamespace):
        value = vars(value)
    if not isinstance(value, Mapping) or not levels or len(found) >= MOST_DICTS:
        return
    found.append(value)
    for each in value.values():
        _collect(each, found, levels - 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Known:
    """What is known of an architecture beyond the shapes of its tensors.

    Args:
        heads: Attention heads; None when not known.
        norm_eps: Epsilon of the norms.
        rotary_base: Base of rotary positions.
        activation: Name of the activation.
        positions: Longest sequence, in tokens.
        layers: Layers, where they share their weights.
    """

    heads: int | None = None
    norm_eps: float | None = None
    rotary_base: float | None = None
    activation: str | None = None
    positions: int | None = None
    layers: int | None = None


def known_of(settings: Mapping[str, Any], heads: int | None) -> Known:
    """Return what settings say, by whatever name they say it.

    Args:
        settings: Any dict.
        heads: Attention heads that the user named, which come first.
    """
    return Known(
        heads=heads or _whole(settings, HEADS),
        norm_eps=_number(settings, NORM_EPS),
        rotary_base=_number(settings, ROTARY_BASE),
        activation=next(
            (settings[name] for name in ACTIVATION if isinstance(settings.get(name), str)), None
        ),
        positions=_whole(settings, POSITIONS),
        layers=_whole(settings, LAYERS),
    )


def _whole(settings: Mapping[str, Any], names: tuple[str, ...]) -> int | None:
    for name in names:
        value = settings.get(name)
        if isinstance(value, int) and not isinstance(value, bool) and value > 0:
            return value
    return None


def _number(settings: Mapping[str, Any], names: tuple[str, ...]) -> float | None:
    for name in names:
        value = settings.get(name)
        if isinstance(value, int | float) and not isinstance(value, bool) and value > 0:
            return float(value)
    return None
