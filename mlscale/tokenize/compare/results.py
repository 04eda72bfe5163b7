"""From measured pairs, with word boundary markers and without, to what dropping them did."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from mlscale.core.comparison import side
from mlscale.core.data.source import hash_texts
from mlscale.core.files import to_json
from mlscale.core.report.numbers import interval, percent, points
from mlscale.core.results import clean
from mlscale.tokenize.compare.trained import folder_of
from mlscale.tokenize.evaluation.judge import ALPHA
from mlscale.tokenize.evaluation.results import Row, measure, rate_words, row_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.runs import Run
    from mlscale.tokenize.compare.config import CompareConfig
    from mlscale.tokenize.compare.trained import Pair
    from mlscale.tokenize.evaluation.judge import Measured
    from mlscale.tokenize.evaluation.token_counts import TextCounts
    from mlscale.tokenize.gold.base import GoldSet
    from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer

TITLES = {"bpe": "BPE", "wordpiece": "WordPiece", "unigram": "Unigram"}
RATES = {"f1": "boundaries, F1", "prefix_f1": "prefixes, F1", "suffix_f1": "suffixes, F1"}


class Measuring:
    """Measures tokenizers on one text and the same words, each pair once over all processes.

    Args:
        text: The corpus.
        golds: Words with their parts.
        config: How many resamples, and their seed.
        run: Shows progress; its directory keeps what was measured.
        corpus_sha256: Of the corpus.
    """

    def __init__(
        self,
        text: TextCounts,
        golds: Sequence[GoldSet],
        config: CompareConfig,
        run: Run,
        corpus_sha256: str,
    ) -> None:
        self._text, self._golds, self._config, self._run = text, golds, config, run
        self._conditions = [corpus_sha256, *(gold.source.sha256 for gold in golds)]

    def pair(self, pair: Pair) -> tuple[list[Row], Row]:
        """Return the rows of both tokenizers, and how rates change from the first to the second.

        Lengths are compared with that of the one with markers.
        """
        name = f"measures/{pair.model}-{pair.size}.json"
        key = self._key(pair)
        document = self._stored(name, key)
        if document is None:
            rows, change = self._measured(pair)
            document = clean({"key": key, "rows": rows, "change": change})
            self._run.write(name, to_json(document))
        return document["rows"], document["change"]

    def other(self, tokenizer: Tokenizer, first: Row) -> Row:
        """Return the row of a tokenizer that was trained elsewhere.

        Args:
            tokenizer: What to measure.
            first: The row of the tokenizer that lengths are compared with.
        """
        found = self._measure(tokenizer)
        row = row_of(tokenizer, found, found) | {"size": None}
        for one in row["streams"].values():
            one["relative_length"] = one["num_tokens"] / first["streams"]["kept"]["num_tokens"]
        self._rates([row], [found])
        return row

    def _key(self, pair: Pair) -> str:
        """Return the hash of all that measures depend on."""
        both = (one.tokenizer.backend.to_str() for one in (pair.default, pair.prime))
        return hash_texts([*self._conditions, *both])

    def _stored(self, name: str, key: str) -> dict[str, Any] | None:
        """Return what an earlier process of the run measured, None where it is not the same."""
        if self._run.path is None:
            return None
        try:
            document: dict[str, Any] = json.loads((self._run.path / name).read_text("utf-8"))
        except (OSError, ValueError):
            return None
        if document.get("key") != key:
            return None
        self._run.artifacts.append(name)
        return document

    def _measured(self, pair: Pair) -> tuple[list[Row], Row]:
        both = (pair.default, pair.prime)
        found = [self._measure(one.tokenizer) for one in both]
        rows = [
            row_of(one.tokenizer, streams, found[0])
            | {"size": one.size, "path": folder_of(one.variant, one.size)}
            for one, streams in zip(both, found, strict=True)
        ]
        changes = self._rates(rows, found)
        return rows, {"model": pair.model, "size": pair.size, "golds": changes}

    def _measure(self, tokenizer: Tokenizer) -> dict[Stream, Measured]:
        return measure(tokenizer, self._text, self._golds, self._run, alpha=ALPHA)

    def _rates(self, rows: Sequence[Row], found: Sequence[dict[Stream, Measured]]) -> Row:
        """Put rates with intervals into rows; return how the last differs from the first."""
        changes = {}
        for gold in self._golds:
            drawn = {"num_resamples": self._config.resamples, "seed": self._config.seed}
            for change in rate_words(rows, found, gold, **drawn):
                changes[gold.name] = {
                    name: one._asdict() | {"n": rows[0]["golds"][gold.name][name]["n"]}
                    for name, one in change.items()
                }
        return changes


def findings(rows: Sequence[Row], changes: Sequence[Row], size: int) -> list[Row]:
    """Return a row for each model, with sentences by what they are about.

    Args:
        rows: Of trained tokenizers, the one with markers right before the one without.
        changes: Of their rates, in the same order.
        size: Of which vocabularies.
    """
    pairs = zip(rows[::2], rows[1::2], changes, strict=True)
    return [
        {"model": change["model"], "size": size, "sentences": _sentences(default, prime, change)}
        for default, prime, change in pairs
        if change["size"] == size
    ]


def _sentences(default: Row, prime: Row, change: Row) -> dict[str, str]:
    found = {}
    for gold, rates in change["golds"].items():
        for rate, title in RATES.items():
            if rate in rates:
                name = title if len(change["golds"]) == 1 else f"{title}, {gold}"
                before, after = (row["golds"][gold][rate]["value"] for row in (default, prime))
                found[name] = rate_change(before, after, rates[rate])
    before, after = (row["streams"]["removed"]["num_tokens"] for row in (default, prime))
    with_spaces = prime["streams"]["kept"]["num_tokens"] / default["streams"]["kept"]["num_tokens"]
    found["tokens"] = (
        f"{_relative(after / before)} without those of spaces, {_relative(with_spaces)} with them"
    )
    found["there twice"] = (
        f"{percent(default['redundancy'])} of pieces, with and without a mark; then "
        f"{percent(prime['redundancy']) if prime['redundancy'] else 'none'}"
    )
    return found


def rate_change(before: float, after: float, change: Mapping[str, Any]) -> str:
    """Return how a rate changed, and whether that is more than chance.

    Args:
        before: With markers.
        after: Without.
        change: Its value and interval, as ratios.
    """
    rates = f"{percent(before)} to {percent(after)}"
    if change["ci95"] is None:
        return f"{rates}, {points(change['value'])} points"
    size = f"{points(change['value'])} points" if side(change["ci95"]) else "no clear change"
    return f"{rates}, {size} (95 % interval {interval(change['ci95'], points)})"


def _relative(ratio: float) -> str:
    if round(ratio, 3) == 1:
        return "as many"
    return f"{percent(abs(ratio - 1), 2)} {'more' if ratio > 1 else 'fewer'}"
