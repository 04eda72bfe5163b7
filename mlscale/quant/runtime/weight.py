"""The int8 codes of a weight, packed in the order in which a processor multiplies them fastest.

They are packed at the first product on a CPU, in place of the codes and not beside them. The codes
come back when the module is saved, loaded, copied or moved, and are packed again after that.

Shape letters: T tokens; I input and O output features; K some input features.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from mlscale.quant.runtime.kernels import (
    finish,
    int_product,
    quantise_tokens,
    rescaled,
    spread_rows,
)
from mlscale.quant.runtime.packing import Packed, best_way, packed_columns

if TYPE_CHECKING:
    from collections.abc import Callable


class IntegerWeight(nn.Module):
    """What layers of int8 weights build on: the weight and its products.

    Args:
        codes: (O, I) int8.
        scale: (O,) float32, the step of each output feature.
    """

    codes: Tensor | None
    scale: Tensor

    def __init__(self, codes: Tensor, scale: Tensor) -> None:
        super().__init__()
        self.out_features, self.in_features = codes.shape
        self.register_buffer("codes", spread_rows(codes))
        self.register_buffer("scale", scale)
        self._packed: Packed | None = None

    def dense_codes(self) -> Tensor:
        """Return the codes (O, I), however they are kept."""
        weight = self._kept()
        return weight if isinstance(weight, Tensor) else weight.unpack()

    def product(self, x_TI: Tensor, bias_O: Tensor | None) -> Tensor:
        """Return the values (T, O) float32 of the product with tokens, which are rounded.

        Args:
            x_TI: (T, I) float32.
            bias_O: (O,) added at the end, or None.
        """
        weight = self._weight_for(x_TI)
        kind = torch.int8 if isinstance(weight, Tensor) else weight.takes
        codes_TI, scale_T1 = quantise_tokens(x_TI, kind)
        if isinstance(weight, Tensor):
            return rescaled(int_product(codes_TI, weight), scale_T1, self.scale, bias_O)
        return finish(weight.product(codes_TI, self.scale), scale_T1, bias_O)

    def columns(self, features_K: Tensor) -> Tensor:
        """Return the weights (O, K) of some input features (K,), float32."""
        weight = self._weight_for(features_K)
        if isinstance(weight, Tensor):
            return weight[:, features_K] * self.scale[:, None]
        return packed_columns(features_K, weight, self.in_features, self.scale)

    def _weight_for(self, other: Tensor) -> Tensor | Packed:
        """Return the weight to multiply with a tensor, packed from now on where that is faster."""
        weight = self._kept()
        if not isinstance(weight, Tensor):
            return weight
        pack = best_way() if other.device.type == "cpu" and weight.numel() else None
        if pack is None:
            return weight
        packed = self._packed = pack(weight)
        self.codes = None
        return packed

    def _kept(self) -> Tensor | Packed:
        """Return the codes, or what they were packed into."""
        codes, packed = self.codes, self._packed  # in this order, for the sake of other threads
        if packed is not None:
            return packed
        assert codes is not None  # noqa: S101 - they are either packed or not
        return codes

    def _unpack(self) -> None:
        """Put the codes back to where torch looks for them; called before it does."""
        if self._packed is not None:
            with torch.inference_mode(mode=False):  # else they could not be changed later
                self.codes, self._packed = spread_rows(self._packed.unpack()), None

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Any:
        self._unpack()
        return super()._apply(fn, recurse)  # type: ignore[no-untyped-call]

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: Any) -> None:
        self._unpack()
        super()._save_to_state_dict(destination, prefix, keep_vars)

    def _load_from_state_dict(self, *args: Any) -> None:
        self._unpack()
        super()._load_from_state_dict(*args)

    def __getstate__(self) -> Any:
        """Return what is copied or pickled."""
        self._unpack()
        return self.__dict__.copy()
