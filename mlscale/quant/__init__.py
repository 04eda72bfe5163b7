"""Outliers and int8 damage: probe a checkpoint, quantize it, study the training recipe behind it.

Source work: Ahmadian et al. 2023, "Intriguing properties of quantization at scale" (arXiv
2305.19268): whether a model breaks under int8 is decided by how it was trained. Beside it:
Dettmers et al. 2022 (LLM.int8()), Xiao et al. 2022 (SmoothQuant), Sun et al. 2024 (massive
activations) and Ashkboos et al. 2024 (rotations).

Reproduced: int8 of activations by token and of weights by output channel, four bits by column;
the paper's four measures (error of the int8 round trip, spread of tokens, spread of gains,
spectral norm); the rule that finds outlier features; LLM.int8() and SmoothQuant.

Deviations: the scales of LLM.int8()'s weights are taken over all features, once, since which
features are outliers is known only when tokens come. Outlier features are counted with the mean
share over sites, as the papers do not say how positions are pooled. Rotations of sizes that have no
Hadamard matrix here are random orthogonal ones.

Not known: the papers' calibration texts and checkpoints were not available, so no table of theirs
is recomputed.
"""

from typing import TYPE_CHECKING

from mlscale.core.lazy import lazy_exports

__all__ = ["load_quantized"]

if TYPE_CHECKING:
    from mlscale.quant.runtime.restore import load_quantized
else:
    __getattr__, __dir__ = lazy_exports(
        __name__, {"mlscale.quant.runtime.restore": ["load_quantized"]}
    )
