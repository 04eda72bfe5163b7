"""Encoders pre-trained on vocabularies with and without word boundaries.

Source works: Gow-Smith et al. 2022, "Improving tokenization by alternative treatment of spaces"
(arXiv 2204.04058), and Gow-Smith et al. 2024, "Word boundary information isn't useful for encoder
language models" (arXiv 2401.07923).

Reproduced: masked-language-model pre-training of encoders on tokens without any sign of where
words begin, and ways of giving that back: in the vocabulary, the input, the loss, what is masked.
`--preset paper` has the recipe of the 2022 models as far as one machine can follow it.

Ours, and not the papers': the four scales, the exact form of every boundary variant, passages of
equal text as the unit of batches and schedules, and the comparison by likelihood per character.

Not known: the full text of the 2024 study was not at hand, so neither its four model sizes nor the
names and details of its variants are claimed here.
"""

from typing import TYPE_CHECKING

from mlscale.core.lazy import lazy_exports

__all__ = ["load_trained", "load_tuned"]

if TYPE_CHECKING:
    from mlscale.pretrain.trained import load_trained, load_tuned
else:
    __getattr__, __dir__ = lazy_exports(
        __name__, {"mlscale.pretrain.trained": ["load_trained", "load_tuned"]}
    )
