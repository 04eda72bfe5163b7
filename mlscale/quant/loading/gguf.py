"""GGUF files, through transformers: quantized weights are turned back into float32."""

from __future__ import annotations

import contextlib
import io
import tempfile
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from transformers import PreTrainedConfig, PreTrainedModel

from mlscale.core.errors import UserError, one_line
from mlscale.core.transformers_models import quiet_transformers
from mlscale.quant.loading.build import UnfitError, check_layers, check_numbers, expected_tensors
from mlscale.quant.loading.gguf_config import complete_config
from mlscale.quant.loading.gguf_header import Header, read_header
from mlscale.quant.loading.gguf_vocabulary import build_tokenizer, read_vocabulary
from mlscale.quant.loading.words import listed, printable

NEEDED = ("gguf", "accelerate")
"""What transformers needs to read GGUF; the extra `gguf` installs both."""
SUPPORTED_ARCHITECTURES = ("llama", "qwen2", "qwen3", "gpt2")
"""Architectures whose tokenizer is built here rather than by transformers."""
PLAIN = ("F64", "F32", "F16", "BF16")
"""Types of numbers that are not quantized."""
APPROXIMATION_ATTRIBUTE = "approximated_gguf_tokenizer"
"""Set on a tokenizer that may differ from the file's; holds the name of the file's tokenizer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GgufModel:
    """A model out of a GGUF file.

    Args:
        model: In float32 and evaluation mode.
        tokenizer: The one in the file, None where transformers cannot read it.
        weights_note: What was done to the weights, "" when nothing was.
        notes: What is to be said besides.
        restored_settings: Config settings in the file that transformers' loader ignores.
    """

    model: PreTrainedModel
    tokenizer: Any | None
    weights_note: str
    notes: tuple[str, ...]
    restored_settings: tuple[str, ...]


def read_gguf(path: Path) -> GgufModel:
    """Return the model in a GGUF file.

    Raises:
        UserError: The extra is missing, the file is damaged, or transformers cannot read it.
    """
    header = read_header(path)
    absent = [name for name in NEEDED if find_spec(name) is None]
    if absent:
        raise UserError(
            f"{path} is a GGUF file, and reading those needs {listed(absent)}",
            "pip install 'mlscale[gguf]'",
        )
    bars = contextlib.redirect_stderr(io.StringIO())  # one that no setting of transformers hides
    with tempfile.TemporaryDirectory() as folder, quiet_transformers(), bars:
        alone = Path(folder) / "model.gguf"
        alone.symlink_to(path.resolve())  # so that nothing beside the file is read
        model, restored_settings = _read_model(path, alone, header)
        tokenizer, notes = _read_tokenizer(alone, header)
    return GgufModel(
        model=model,
        tokenizer=tokenizer,
        weights_note=weights_note(header),
        notes=(f"architecture from the file: {header.architecture}", *notes),
        restored_settings=tuple(restored_settings),
    )


def weights_note(header: Header) -> str:
    """Return what dequantizing the weights means for what is measured, "" for plain numbers."""
    from gguf import GGMLQuantizationType

    names = {kind: GGMLQuantizationType(kind).name for kind in header.numbers}
    quantised = {kind: count for kind, count in header.numbers.items() if names[kind] not in PLAIN}
    if not quantised:
        return ""
    most = max(quantised, key=lambda kind: quantised[kind])
    bits = next((f"{char}-bit " for char in names[most] if char.isdigit()), "")
    share = 100 * quantised[most] / sum(header.numbers.values())
    return (
        f"dequantised from {bits}{names[most]} of a GGUF file ({share:.0f} % of its numbers): "
        "rounding these weights again costs less than rounding the original ones"
    )


def _read_model(path: Path, alone: Path, header: Header) -> tuple[PreTrainedModel, list[str]]:
    import torch
    import transformers

    here: dict[str, Any] = {
        "gguf_file": alone.name,
        "local_files_only": True,
        "trust_remote_code": False,
    }
    extra: dict[str, Any] = {}
    if hasattr(transformers, "GgufConfig"):  # newer ones keep the blocks and fetch kernels if let
        extra["quantization_config"] = transformers.GgufConfig(dequantize=True)
    loader: Any = transformers.AutoModelForCausalLM
    try:
        config = transformers.AutoConfig.from_pretrained(alone.parent, **here)
        restored_settings = complete_config(config, header)
        _check_sizes(config, header)
        model, report = loader.from_pretrained(
            alone.parent,
            config=config,
            dtype=torch.float32,
            output_loading_info=True,
            **here,
            **extra,
        )
    except Exception as error:  # noqa: BLE001 - a damaged file raises any kind
        reason = str(error) if isinstance(error, UnfitError) else one_line(error)
        raise UserError(
            f"{path} ({header.architecture}) cannot be read: {printable(reason, 200)}",
            "give the original weights, as safetensors",
        ) from None
    if missing := sorted(report["missing_keys"]) or sorted(report["mismatched_keys"]):
        names = listed(str(name) for name in missing)
        raise UserError(f"{path} lacks tensors of its architecture: {names}", "download it again")
    _add_stop_tokens(model, header)
    return model.eval(), restored_settings


def _add_stop_tokens(model: Any, header: Header) -> None:
    """Make generation stop at the file's end-of-turn and end-of-message tokens as well as EOS."""
    keys = [f"tokenizer.ggml.{role}_token_id" for role in ("eos", "eot", "eom")]
    stop_ids = list(dict.fromkeys(header.metadata[key] for key in keys if key in header.metadata))
    if len(stop_ids) > 1:
        model.generation_config.eos_token_id = stop_ids


def _check_sizes(config: PreTrainedConfig, header: Header) -> None:
    """Refuse a model that the file cannot hold: transformers would fill it up.

    Raises:
        UnfitError: It cannot.
    """
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING

    declared = header.metadata.get(f"{header.architecture}.block_count")
    if not isinstance(declared, int) or declared > header.layers:
        raise UnfitError(f"it says that it has {declared} layers, and holds {header.layers}")
    check_layers(config)
    cls: Any = MODEL_FOR_CAUSAL_LM_MAPPING[type(config)]
    check_numbers(expected_tensors(cls, config), sum(header.numbers.values()))


def _read_tokenizer(alone: Path, header: Header) -> tuple[Any | None, tuple[str, ...]]:
    from transformers import AutoTokenizer

    if "tokenizer.ggml.tokens" not in header.arrays:
        return None, ("the GGUF file has no tokenizer",)
    try:
        # transformers' conversion ignores most pre-tokenizer names and the space prefix setting.
        # It remains the better choice for Gemma and Phi-3, for which it has special cases.
        vocabulary = read_vocabulary(header)
        if vocabulary is not None and header.architecture in SUPPORTED_ARCHITECTURES:
            return build_tokenizer(vocabulary), ()
        tokenizer = AutoTokenizer.from_pretrained(
            alone.parent, gguf_file=alone.name, local_files_only=True, trust_remote_code=False
        )
    except Exception as error:  # noqa: BLE001 - there may be none, or of any kind
        return None, (f"the tokenizer in the file is not read: {printable(one_line(error), 200)}",)
    if header.architecture not in SUPPORTED_ARCHITECTURES:
        return tokenizer, ()
    name = printable(str(header.metadata.get("tokenizer.ggml.pre", "default")))
    setattr(tokenizer, APPROXIMATION_ATTRIBUTE, name)
    return tokenizer, (f"token IDs may differ from llama.cpp's for the pre-tokenizer {name!r}",)
