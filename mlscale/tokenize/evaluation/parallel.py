"""Cross-lingual tokenization parity: the token cost of the same text in several languages.

Shape suffixes: N lines; L languages; B resamples.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.text_files import read_text_file
from mlscale.core.errors import UserError
from mlscale.tokenize.evaluation.bootstrap import NUM_RESAMPLES, bootstrap_sums, percentile_interval
from mlscale.tokenize.evaluation.token_counts import count_dropped_chars
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream

PARALLEL_USAGE_HINT = "use e.g. --parallel en=en.txt,de=de.txt, with one aligned sentence per line"


@dataclass(frozen=True, slots=True)
class ParallelText:
    """Line-aligned translations of one text.

    Attributes:
        languages: Language names; the first is the baseline.
        lines: The N lines of each language.
        notes: Assumptions made while reading the files.
    """

    languages: tuple[str, ...]
    lines: tuple[tuple[str, ...], ...]
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class LanguageCosts:
    """Token cost of a parallel text in each language, with 95% bootstrap CIs over lines.

    Attributes:
        num_tokens: Token count per language.
        num_unknown: How many of those are the unknown token.
        num_dropped: Number of characters without any token; see `count_dropped_chars`.
        bytes_per_token: Mean bytes per token, per language.
        parity: Each language's token count divided by the baseline's.
        parity_ci95: Confidence interval of each parity.
        gini: Gini coefficient of the token counts; 0 if all languages cost the same.
        gini_ci95: Confidence interval of the Gini coefficient.
    """

    num_tokens: dict[str, int]
    num_unknown: dict[str, int]
    num_dropped: dict[str, int]
    bytes_per_token: dict[str, float]
    parity: dict[str, float]
    parity_ci95: dict[str, tuple[float, float] | None]
    gini: float
    gini_ci95: tuple[float, float] | None


def read_parallel_text(specs: Sequence[str]) -> ParallelText:
    """Read parallel text from `LANGUAGE=FILE` specs, skipping lines that are blank in any.

    Raises:
        UserError: A file cannot be read, or the files have different numbers of lines.
    """
    texts: dict[str, list[str]] = {}
    notes: tuple[str, ...] = ()
    for spec in specs:
        language, _, file = spec.partition("=")
        if not file or language in texts:
            raise UserError(
                f"--parallel {spec}: expected LANGUAGE=FILE, each language once",
                PARALLEL_USAGE_HINT,
            )
        text, file_notes = read_text_file(Path(file))
        notes += file_notes
        texts[language] = text.removesuffix("\n").split("\n")
    line_counts = {language: len(lines) for language, lines in texts.items()}
    if len(set(line_counts.values())) > 1:
        listing = ", ".join(f"{language} {count:,}" for language, count in line_counts.items())
        raise UserError(
            f"--parallel: the files have different numbers of lines: {listing}", PARALLEL_USAGE_HINT
        )
    if len(texts) < 2:
        raise UserError("--parallel requires at least two languages", PARALLEL_USAGE_HINT)
    full = [lines for lines in zip(*texts.values(), strict=True) if all(map(str.strip, lines))]
    if not full:
        raise UserError("--parallel: no line has text in all languages", PARALLEL_USAGE_HINT)
    num_lines = next(iter(line_counts.values()))
    if len(full) < num_lines:
        notes += (
            f"--parallel: skipped {num_lines - len(full):,} of {num_lines:,} lines that are blank "
            "in at least one language",
        )
    return ParallelText(tuple(texts), tuple(zip(*full, strict=True)), notes)


# A tokenizer that drops all of a language has no tokens to divide by.
@np.errstate(divide="ignore", invalid="ignore")
def compute_language_costs(
    tokenizer: Tokenizer,
    text: ParallelText,
    *,
    stream: TokenStream | None = None,
    num_resamples: int = NUM_RESAMPLES,
    seed: int = 0,
) -> LanguageCosts:
    """Compute a tokenizer's token counts, parity and Gini coefficient on a parallel text.

    `stream` selects whether whitespace tokens are counted; the default is as trained.
    """
    lengths = []
    num_unknown = {}
    num_dropped = {}
    for language, lines in zip(text.languages, text.lines, strict=True):
        encoded = tokenizer.encode_batch(lines, stream=stream)
        lengths.append([len(line.ids_T) for line in encoded])
        num_unknown[language] = sum(int(np.sum(line.ids_T == tokenizer.unk_id)) for line in encoded)
        num_dropped[language] = count_dropped_chars(tokenizer, Counter(lines))
    tokens_NL = np.array(lengths, np.int64).T
    sums_1L = tokens_NL.sum(0, keepdims=True).astype(np.float64)
    sums_BL = bootstrap_sums(tokens_NL, num_resamples=num_resamples, seed=seed)
    parity_BL = compute_parity(sums_BL)
    num_bytes = [sum(len(line.encode()) for line in lines) for lines in text.lines]
    names = text.languages
    return LanguageCosts(
        num_tokens=dict(zip(names, sums_1L[0].astype(int).tolist(), strict=True)),
        num_unknown=num_unknown,
        num_dropped=num_dropped,
        bytes_per_token=dict(zip(names, (num_bytes / sums_1L[0]).tolist(), strict=True)),
        parity=dict(zip(names, compute_parity(sums_1L)[0].tolist(), strict=True)),
        parity_ci95={
            name: percentile_interval(parity_B, len(tokens_NL))
            for name, parity_B in zip(names, parity_BL.T, strict=True)
        },
        gini=float(compute_gini(sums_1L)[0]),
        gini_ci95=percentile_interval(compute_gini(sums_BL), len(tokens_NL)),
    )


def compute_parity(tokens_BL: NDArray[np.float64]) -> NDArray[np.float64]:
    """Compute tokenization parity: (B, L) token counts divided by those of the first language.

    Source: Petrov et al. 2023, "Language model tokenizers introduce unfairness between languages".
    """
    return tokens_BL / tokens_BL[:, :1]


def compute_gini(costs_BL: NDArray[np.float64]) -> NDArray[np.float64]:
    """Compute (B,) Gini coefficients of (B, L) costs: 0 if equal, near 1 if concentrated.

    This is the mean absolute difference over all ordered pairs divided by twice the mean, computed
    as a weighted sum of the sorted costs.
    """
    num_languages = costs_BL.shape[1]
    weight_L = 2 * np.arange(1, num_languages + 1) - num_languages - 1
    gini_B: NDArray[np.float64] = (np.sort(costs_BL) @ weight_L) / (num_languages * costs_BL.sum(1))
    return gini_B
