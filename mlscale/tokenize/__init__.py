"""Subword vocabularies with and without word boundary markers: trained, measured, compared.

Source works: Gow-Smith et al. 2022, "Improving tokenization by alternative treatment of spaces"
(arXiv 2204.04058), and Gow-Smith et al. 2024, "Word boundary information isn't useful for encoder
language models" (arXiv 2401.07923).

Reproduced: three treatments of spaces for BPE, WordPiece and Unigram. `default` marks boundaries
inside pieces ("\u2581" in front of a word, "##" where one continues); in
`prime` a space is always a token of its own and occurs in no other piece; `removed` is the same
vocabulary with spaces deleted.

Deviations: vocabularies are trained by Hugging Face's `tokenizers`, not by SentencePiece, on other
texts; the marks are put in by a normalizer that can be undone, so that text round-trips; words and
punctuation are never joined in one piece, in any of the nine; scores of Unigram are rounded to six
decimals and its pieces put in a fixed order, as are WordPiece's first pieces, since the trainers'
own order differs from run to run.

Not known: the full text of the 2024 study was not at hand, so no table of it is quoted.
"""

from typing import TYPE_CHECKING

from mlscale.core.lazy import lazy_exports

__all__ = ["Flota", "load_tokenizer", "open_ids"]

if TYPE_CHECKING:
    from mlscale.tokenize.encoding.flota import Flota
    from mlscale.tokenize.encoding.reader import open_ids
    from mlscale.tokenize.tokenizer.loading import load_tokenizer
else:
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {
            "mlscale.tokenize.encoding.flota": ["Flota"],
            "mlscale.tokenize.encoding.reader": ["open_ids"],
            "mlscale.tokenize.tokenizer.loading": ["load_tokenizer"],
        },
    )
