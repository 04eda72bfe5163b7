"""Load CleanRL `.cleanrl_model` files, which hold PyTorch or Flax (JAX) weights.

The architecture is inferred from the parameter names. PyTorch files are loaded with
`weights_only=True`. Flax files are decoded only to arrays, strings, lists and dicts. Neither can
execute code.

Sources: the MessagePack specification; flax/serialization.py for arrays (extension type 1) and
scalars (extension type 3).

Shape suffixes: O outputs, I inputs, P pixels, C channels.
"""

from __future__ import annotations

import re
import struct
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.errors import UserError, summarize_error
from mlscale.rl.atari.agents.saved_policy import SavedPolicy, build_saved_policy

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from torch import Tensor, nn

    from mlscale.rl.atari.agents.architectures import ImpalaStageWeights, LayerWeights

    Tree = Mapping[str, Any]

CLEANRL_EVAL_EPSILON = 0.01  # final exploration rate of CleanRL's value-based agents
NATURE_CONV_INDICES = (0, 2, 4)  # indices in `nn.Sequential`; the first linear layer is at 7
IMPALA_STAGE_INDICES = (0, 1, 2)  # indices in `nn.Sequential`; the first linear layer is at 5
SUPPORTED_MODELS_HINT = (
    "supported CleanRL scripts: dqn_atari, c51_atari, ppo_atari, qdagger_dqn_atari_impalacnn and "
    "their JAX versions"
)
MAX_MSGPACK_DEPTH = 32
FLAX_EXT_ARRAY, FLAX_EXT_SCALAR = 1, 3  # Flax's MessagePack extension types
FLAX_ARRAY_DTYPES = ("float16", "float32", "float64", "int32", "int64", "uint8", "uint32", "bool")
# MessagePack type byte -> `struct` format of the value, or of the payload length.
MSGPACK_NUMBER_FORMATS = {
    0xCA: ">f", 0xCB: ">d", 0xCC: ">B", 0xCD: ">H", 0xCE: ">I", 0xCF: ">Q",
    0xD0: ">b", 0xD1: ">h", 0xD2: ">i", 0xD3: ">q",
}  # fmt: skip
MSGPACK_BIN_FORMATS = {0xC4: ">B", 0xC5: ">H", 0xC6: ">I"}
MSGPACK_STR_FORMATS = {0xD9: ">B", 0xDA: ">H", 0xDB: ">I"}
MSGPACK_ARRAY_FORMATS = {0xDC: ">H", 0xDD: ">I"}
MSGPACK_MAP_FORMATS = {0xDE: ">H", 0xDF: ">I"}
MSGPACK_EXT_FORMATS = {0xC7: ">B", 0xC8: ">H", 0xC9: ">I"}
MSGPACK_CONSTANTS = {0xC0: None, 0xC2: False, 0xC3: True}


def load_cleanrl_policy(path: Path) -> SavedPolicy:
    """Load the policy from a CleanRL model file.

    Raises:
        UserError: The file is corrupt or has an unsupported architecture.
    """
    try:
        data = path.read_bytes()
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}") from None
    # A MessagePack map starts with 0x81-0x8F. PyTorch files start with "PK", or 0x80 if legacy.
    return (
        _load_flax_policy(path, data)
        if data[:1] and 0x81 <= data[0] < 0x90
        else _load_torch_policy(path, data)
    )


def _load_torch_policy(path: Path, data: bytes) -> SavedPolicy:
    import io

    import torch

    try:
        saved = torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)
    except Exception as error:  # noqa: BLE001 - torch raises many kinds for a bad file
        raise UserError(f"cannot load {path}: {summarize_error(error)}") from None
    settings = saved.get("args") if isinstance(saved, dict) else None
    weights = saved["model_weights"] if settings and "model_weights" in saved else saved
    if not isinstance(weights, dict) or not _is_supported_state_dict(weights):
        raise UserError(
            f"{path} does not contain a supported CleanRL network", SUPPORTED_MODELS_HINT
        )
    is_actor = "actor.weight" in weights
    return build_saved_policy(
        lambda: _wrap_if_categorical(_build_torch_network(weights), settings),
        path,
        outputs_logits=is_actor,
        epsilon=CLEANRL_EVAL_EPSILON,
    )


def _is_supported_state_dict(weights: Mapping[str, Tensor]) -> bool:
    """Return whether every parameter name belongs to a supported CleanRL architecture."""
    known = r"network\.(\d\.(conv|res_block[01]\.conv[01])|[024579])|actor|critic"
    names = [name for name in weights if name != "atoms"]
    return bool(names) and all(
        re.fullmatch(rf"({known})\.(weight|bias)", str(name)) for name in names
    )


def _build_torch_network(weights: Mapping[str, Tensor]) -> nn.Module:
    from mlscale.rl.atari.agents.architectures import (
        ImpalaStageWeights,
        LayerWeights,
        build_impala_cnn,
        build_nature_cnn,
    )

    def layer(name: str) -> LayerWeights:
        return LayerWeights(weights[f"{name}.weight"], weights[f"{name}.bias"])

    def block(stage_index: int, block_index: int) -> tuple[LayerWeights, LayerWeights]:
        name = f"network.{stage_index}.res_block{block_index}"
        return layer(f"{name}.conv0"), layer(f"{name}.conv1")

    head = "actor" if "actor.weight" in weights else None
    if "network.0.conv.weight" in weights:
        stages = [
            ImpalaStageWeights(
                layer(f"network.{stage_index}.conv"), (block(stage_index, 0), block(stage_index, 1))
            )
            for stage_index in IMPALA_STAGE_INDICES
        ]
        return build_impala_cnn(
            stages, [layer("network.5"), layer(head or "network.7")], same_padding=False
        )
    convolutions = [layer(f"network.{stage_index}") for stage_index in NATURE_CONV_INDICES]
    return build_nature_cnn(convolutions, [layer("network.7"), layer(head or "network.9")])


def _load_flax_policy(path: Path, data: bytes) -> SavedPolicy:
    try:
        saved = decode_flax_checkpoint(data)
    except ValueError as error:
        raise UserError(f"{path} is not a valid Flax checkpoint: {error}") from None
    settings, actor = saved.get("args"), None
    torso = saved["model_weights"] if settings and "model_weights" in saved else saved
    if set(saved) == {"0", "1"}:  # PPO saves [args, params]; Flax stores lists as dicts
        settings, torso, actor = None, saved["1"].get("0", {}), saved["1"].get("1", {})
    layers = torso.get("params") if isinstance(torso, dict) else None
    if not isinstance(layers, dict) or "Dense_0" not in layers:
        raise UserError(
            f"{path} does not contain a supported CleanRL network", SUPPORTED_MODELS_HINT
        )
    head = layers if actor is None else actor.get("params", {})
    return build_saved_policy(
        lambda: _wrap_if_categorical(
            _build_flax_network(layers, head, is_actor=actor is not None), settings
        ),
        path,
        outputs_logits=actor is not None,
        epsilon=CLEANRL_EVAL_EPSILON,
    )


def _build_flax_network(layers: Tree, head: Tree, *, is_actor: bool) -> nn.Module:
    """Build a PyTorch network from Flax parameters, which use the channels-last layout."""
    from mlscale.rl.atari.agents.architectures import build_impala_cnn, build_nature_cnn

    final = _convert_dense(head["Dense_0" if is_actor else "Dense_1"])
    if "ConvSequence_0" in layers:
        stages = [_convert_stage(layers[f"ConvSequence_{index}"]) for index in IMPALA_STAGE_INDICES]
        channels = len(stages[-1].first.bias)
        return build_impala_cnn(
            stages, [_convert_dense(layers["Dense_0"], channels), final], same_padding=True
        )
    convolutions = [_convert_conv(layers[f"Conv_{index}"]) for index in range(3)]
    channels = len(convolutions[-1].bias)
    return build_nature_cnn(convolutions, [_convert_dense(layers["Dense_0"], channels), final])


def _convert_stage(weights: Tree) -> ImpalaStageWeights:
    from mlscale.rl.atari.agents.architectures import ImpalaStageWeights

    def block(number: int) -> tuple[LayerWeights, LayerWeights]:
        parts = weights[f"ResidualBlock_{number}"]
        return _convert_conv(parts["Conv_0"]), _convert_conv(parts["Conv_1"])

    return ImpalaStageWeights(_convert_conv(weights["Conv_0"]), (block(0), block(1)))


def _convert_conv(weights: Tree) -> LayerWeights:
    return _to_layer_weights(weights["kernel"].transpose(3, 2, 0, 1), weights["bias"])


def _convert_dense(weights: Tree, channels: int = 1) -> LayerWeights:
    """Convert a Flax dense layer, reordering its flattened inputs from channels-last."""
    kernel_IO = weights["kernel"]
    pixels_OPC = kernel_IO.T.reshape(kernel_IO.shape[1], -1, channels)
    return _to_layer_weights(
        pixels_OPC.swapaxes(1, 2).reshape(kernel_IO.shape[::-1]), weights["bias"]
    )


def _to_layer_weights(weight: Any, bias: Any) -> LayerWeights:
    import torch

    from mlscale.rl.atari.agents.architectures import LayerWeights

    return LayerWeights(*(torch.from_numpy(np.array(part, np.float32)) for part in (weight, bias)))


def _wrap_if_categorical(network: nn.Module, settings: Tree | None) -> nn.Module:
    """Wrap a C51 network, identified by its saved settings, so that it outputs Q-values."""
    from mlscale.rl.atari.agents.architectures import CategoricalQNetwork

    if not settings:
        return network
    low, high, num_atoms = (settings[name] for name in ("v_min", "v_max", "n_atoms"))
    return CategoricalQNetwork(network, float(low), float(high), int(num_atoms))


def decode_flax_checkpoint(data: bytes) -> Any:
    """Decode a Flax MessagePack checkpoint to nested dicts of NumPy arrays.

    Raises:
        ValueError: The data is truncated, is nested too deeply, or has an unsupported type.
    """
    reader = _MsgpackReader(data)
    value = reader.read_value(MAX_MSGPACK_DEPTH)
    if reader.offset != len(data):
        raise ValueError(f"{len(data) - reader.offset} trailing bytes after the MessagePack value")
    return value


class _MsgpackReader:
    """Sequential MessagePack decoder."""

    def __init__(self, data: bytes) -> None:
        self._data, self.offset = data, 0

    def read_value(self, depth: int) -> Any:
        """Decode the next MessagePack value, allowing at most `depth` levels of nesting."""
        if depth == 0:
            raise ValueError("MessagePack data is nested too deeply")
        type_byte = self._read_number(">B")
        if type_byte < 0x80 or type_byte >= 0xE0:
            return type_byte if type_byte < 0x80 else type_byte - 0x100
        if type_byte in MSGPACK_CONSTANTS:
            return MSGPACK_CONSTANTS[type_byte]
        if type_byte in MSGPACK_NUMBER_FORMATS:
            return self._read_number(MSGPACK_NUMBER_FORMATS[type_byte])
        if type_byte in MSGPACK_BIN_FORMATS:
            return self._read_bytes(self._read_number(MSGPACK_BIN_FORMATS[type_byte]))
        return self._read_container(type_byte, depth)

    def _read_container(self, type_byte: int, depth: int) -> Any:
        """Decode a string, list, map or Flax extension value, given its type byte."""
        if type_byte in MSGPACK_STR_FORMATS or 0xA0 <= type_byte < 0xC0:
            length = (
                self._read_number(MSGPACK_STR_FORMATS[type_byte])
                if type_byte in MSGPACK_STR_FORMATS
                else type_byte & 0x1F
            )
            return self._read_bytes(length).decode()
        if type_byte in MSGPACK_ARRAY_FORMATS or 0x90 <= type_byte < 0xA0:
            length = (
                self._read_number(MSGPACK_ARRAY_FORMATS[type_byte])
                if type_byte in MSGPACK_ARRAY_FORMATS
                else type_byte & 0x0F
            )
            return [self.read_value(depth - 1) for _ in range(length)]
        if type_byte in MSGPACK_MAP_FORMATS or 0x80 <= type_byte < 0x90:
            length = (
                self._read_number(MSGPACK_MAP_FORMATS[type_byte])
                if type_byte in MSGPACK_MAP_FORMATS
                else type_byte & 0x0F
            )
            return {self._read_key(depth): self.read_value(depth - 1) for _ in range(length)}
        if type_byte in MSGPACK_EXT_FORMATS or 0xD4 <= type_byte < 0xD9:
            length = (
                self._read_number(MSGPACK_EXT_FORMATS[type_byte])
                if type_byte in MSGPACK_EXT_FORMATS
                else 1 << type_byte - 0xD4
            )
            return _decode_flax_extension(
                self._read_number(">b"), self._read_bytes(length), depth - 1
            )
        raise ValueError(f"invalid MessagePack type byte {type_byte:#x}")

    def _read_key(self, depth: int) -> str:
        key = self.read_value(depth - 1)
        if not isinstance(key, str):
            raise ValueError(f"expected a string as map key, got {type(key).__name__}")
        return key

    def _read_number(self, struct_format: str) -> Any:
        return struct.unpack(struct_format, self._read_bytes(struct.calcsize(struct_format)))[0]

    def _read_bytes(self, length: int) -> bytes:
        chunk = self._data[self.offset : self.offset + length]
        if len(chunk) < length:
            raise ValueError("MessagePack data is truncated")
        self.offset += length
        return chunk


def _decode_flax_extension(kind: int, content: bytes, depth: int) -> Any:
    """Decode a Flax array or scalar, stored as the list [shape, dtype name, bytes]."""
    parts = (
        _MsgpackReader(content).read_value(depth)
        if kind in (FLAX_EXT_ARRAY, FLAX_EXT_SCALAR)
        else None
    )
    match parts:
        case [list(shape), str(dtype), bytes(numbers)] if dtype in FLAX_ARRAY_DTYPES:
            array = np.frombuffer(numbers, dtype).reshape([int(size) for size in shape])
            return array.item() if kind == FLAX_EXT_SCALAR else array
    raise ValueError(f"MessagePack extension type {kind} is not a numeric array")
