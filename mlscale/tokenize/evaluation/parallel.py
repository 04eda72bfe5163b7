"""The same text in several languages, and what a tokenizer needs for each.

Letters: N lines; L languages; B resamples.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.data.text_files import read_text
from mlscale.core.errors import UserError
from mlscale.tokenize.evaluation.bootstrap import NUM_RESAMPLES, interval, resampled_sums

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer

HINT = "as in --parallel en=en.txt,de=de.txt: a sentence a line, in the same order"


@dataclass(frozen=True, slots=True)
class ParallelText:
    """Lines that say the same in several languages.

    Args:
        languages: Their names; the first is the one that others are compared with.
        lines: Of each language its N lines.
        notes: What was assumed of the files, in plain words.
    """

    languages: tuple[str, ...]
    lines: tuple[tuple[str, ...], ...]
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class LanguageCosts:
    """What a tokenizer needs for the same text in several languages, with 95 % intervals.

    Args:
        num_tokens: By language.
        bytes_per_token: By language.
        parity: By language, how many times the tokens of the first it needs.
        parity_ci95: The same from resamples of the lines.
        gini: How unequally languages are treated: 0 for equally.
        gini_ci95: The same from resamples of the lines.
    """

    num_tokens: dict[str, int]
    bytes_per_token: dict[str, float]
    parity: dict[str, float]
    parity_ci95: dict[str, tuple[float, float] | None]
    gini: float
    gini_ci95: tuple[float, float] | None


def read_parallel(specs: Sequence[str]) -> ParallelText:
    """Return the same text in several languages; lines that one of them lacks are left out of all.

    Args:
        specs: `LANGUAGE=FILE` each.

    Raises:
        UserError: A file cannot be read, or they have different numbers of lines.
    """
    texts: dict[str, list[str]] = {}
    notes: tuple[str, ...] = ()
    for spec in specs:
        language, _, file = spec.partition("=")
        if not file or language in texts:
            raise UserError(f"--parallel {spec}: expected LANGUAGE=FILE, each language once", HINT)
        text, assumed = read_text(Path(file))
        notes += assumed
        texts[language] = text.removesuffix("\n").split("\n")
    numbers = {language: len(lines) for language, lines in texts.items()}
    if len(set(numbers.values())) > 1:
        shown = ", ".join(f"{language} {number:,}" for language, number in numbers.items())
        raise UserError(f"--parallel: the files have different numbers of lines: {shown}", HINT)
    if len(texts) < 2:
        raise UserError("--parallel needs two languages or more", HINT)
    full = [lines for lines in zip(*texts.values(), strict=True) if all(map(str.strip, lines))]
    if not full:
        raise UserError("--parallel: no line has text in all languages", HINT)
    return ParallelText(tuple(texts), tuple(zip(*full, strict=True)), notes)


def count_languages(
    tokenizer: Tokenizer,
    text: ParallelText,
    *,
    stream: Stream | None = None,
    num_resamples: int = NUM_RESAMPLES,
    seed: int = 0,
) -> LanguageCosts:
    """Return what a tokenizer needs for each language.

    Args:
        tokenizer: Any.
        text: The same in all languages.
        stream: With the tokens that stand for whitespace, or without; None for what the tokenizer
            was trained for.
        num_resamples: Of the lines.
        seed: Of the draws.
    """
    tokens_NL = np.array(
        [
            [len(line.ids_T) for line in tokenizer.encode_all(lines, stream=stream)]
            for lines in text.lines
        ],
        np.int64,
    ).T
    sums_1L = tokens_NL.sum(0, keepdims=True).astype(np.float64)
    sums_BL = resampled_sums(tokens_NL, num_resamples=num_resamples, seed=seed)
    parity_BL = parity(sums_BL)
    num_bytes = [sum(len(line.encode()) for line in lines) for lines in text.lines]
    names = text.languages
    return LanguageCosts(
        num_tokens=dict(zip(names, sums_1L[0].astype(int).tolist(), strict=True)),
        bytes_per_token=dict(zip(names, (num_bytes / sums_1L[0]).tolist(), strict=True)),
        parity=dict(zip(names, parity(sums_1L)[0].tolist(), strict=True)),
        parity_ci95=dict(zip(names, map(interval, parity_BL.T), strict=True)),
        gini=float(gini(sums_1L)[0]),
        gini_ci95=interval(gini(sums_BL)),
    )


def parity(tokens_BL: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return (B, L) how many times the tokens of the first language each needs.

    Args:
        tokens_BL: (B, L) tokens of each text in each language.

    Source: Petrov et al. 2023, "Language model tokenizers introduce unfairness between languages".
    """
    return tokens_BL / tokens_BL[:, :1]


def gini(costs_BL: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return (B,) how unequal costs are: 0 for all the same, towards 1 where one has them all.

    The mean difference of all pairs, each with itself too, over twice the mean; of sorted costs
    that is a weighted sum.

    Args:
        costs_BL: (B, L) what each text costs in each language.
    """
    num_languages = costs_BL.shape[1]
    weight_L = 2 * np.arange(1, num_languages + 1) - num_languages - 1
    found: NDArray[np.float64] = (np.sort(costs_BL) @ weight_L) / (num_languages * costs_BL.sum(1))
    return found
