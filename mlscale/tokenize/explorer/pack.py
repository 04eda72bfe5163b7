"""Type a word and see it cut: tokenizers as plain values small enough for a page.

A vocabulary that several use is there once. The page's script, `segment.js`, reads them back.
"""

from __future__ import annotations

import base64
import importlib.resources
import itertools
import json
import re
import zlib
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.files import to_json
from mlscale.core.report.blocks import Widget
from mlscale.tokenize.tokenizer.splitting import CONTINUATION, MARKER
from mlscale.tokenize.tokenizer.vocabulary import SPECIALS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

FORMS = ("NFC", "NFKC")
CHARACTER_MAPS = frozenset({"Precompiled", "Nmt"})
BESIDE_THEM = frozenset({"NFKC", "Strip", "Prepend", "Replace"})
"""With one of the maps, what SentencePiece does to text by default."""

GPT2 = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
"""What ByteLevel takes for words by itself."""
SAFE = re.compile(r"(?:\\[rnsS]|\\p\{[A-Z][a-z]?\}|\((?!\?)|\(\?[!:]|[^\\(])*")
"""Patterns made of what means the same everywhere."""
MODELS = ("bpe", "wordpiece", "unigram")
MILLIONTHS = 1_000_000
UNKNOWN_PENALTY = 10.0
"""How far below the rarest piece an unknown letter scores in `tokenizers`."""
NAME = "explorer"
SCRIPTS = ("segment.js", "page.js")


class Steps(NamedTuple):
    """Names that `segment.js` knows.

    Args:
        form: What is done to characters, "" for nothing.
        splitter: How text becomes words.
        pattern: What a word is to the splitter "pattern", as JavaScript reads it.
    """

    form: str
    splitter: str
    pattern: str = ""


def steps_of(tokenizer: Tokenizer, document: dict[str, Any]) -> Steps | None:
    """Return the steps of a tokenizer, None where the page has none like them.

    Args:
        tokenizer: Ours or another's.
        document: The same as `tokenizer.json` has it.
    """
    before = _flat(document["normalizer"], "normalizers")
    splits = _flat(document["pre_tokenizer"], "pretokenizers")
    if tokenizer.spaces != "unknown":
        form = next((step["type"] for step in before if step["type"] in FORMS), "")
        return Steps(form, _own_splitter(tokenizer))
    kinds, split_kinds = {step["type"] for step in before}, [step["type"] for step in splits]
    if split_kinds[-1:] == ["ByteLevel"] and kinds <= {*FORMS}:
        pattern = _pattern(splits)
        return None if pattern is None else Steps("".join(kinds), "pattern", pattern)
    if split_kinds == ["BertPreTokenizer"] and kinds == {"BertNormalizer"}:
        return _of_bert(before[0])
    if (splitter := _by_markers(tokenizer, before, splits)) is not None:
        return Steps("", splitter)
    is_sentencepiece = kinds & CHARACTER_MAPS and kinds <= CHARACTER_MAPS | BESIDE_THEM
    if is_sentencepiece and set(split_kinds) <= {"WhitespaceSplit", "Metaspace"}:
        return Steps("sentencepiece", "metaspace")
    return None


def _pattern(splits: list[dict[str, Any]]) -> str | None:
    """Return what a word is to steps that end in ByteLevel, None where that is no pattern."""
    *first, last = splits
    if not first:
        return GPT2 if last["use_regex"] else None
    if len(first) > 1 or last["use_regex"] or first[0]["type"] != "Split":
        return None
    isolates = first[0]["behavior"] == "Isolated" or first[0]["invert"]
    pattern = without_flags(first[0]["pattern"].get("Regex", ""))
    return pattern if pattern and isolates and SAFE.fullmatch(pattern) else None


def _by_markers(
    tokenizer: Tokenizer, before: list[dict[str, Any]], splits: list[dict[str, Any]]
) -> str | None:
    """Return the splitter of SentencePiece without a character map, None where it is another.

    Llama 2, Mistral and Gemma are such: spaces become markers and text stays whole. It may be cut
    in front of markers all the same, as long as no piece has one behind a letter.
    """
    prepended = [{"type": "Prepend", "prepend": MARKER}]
    replaced = [{"type": "Replace", "pattern": {"String": " "}, "content": MARKER}]
    if before not in (replaced, prepended + replaced):
        return None
    at_spaces = all(one["type"] == "Split" and one["pattern"] == {"String": " "} for one in splits)
    if not at_spaces or any(MARKER in piece.lstrip(MARKER) for piece in tokenizer.vocabulary):
        return None
    return "markers" if before == replaced else "leadingMarkers"


def without_flags(pattern: str) -> str:
    """Return a pattern with both cases spelt out where a group ignores case."""
    return re.sub(
        r"\(\?i:([^()]*)\)",
        lambda group: f"(?:{re.sub('[a-z]', _both_cases, group[1])})",
        pattern,
    )


def _both_cases(letter: re.Match[str]) -> str:
    return f"[{letter[0]}{letter[0].upper()}]"


def _own_splitter(tokenizer: Tokenizer) -> str:
    if not tokenizer.marker:
        return "kept"
    if tokenizer.marker == CONTINUATION:
        return "removed"
    return "spaced" if tokenizer.byte_level else "marked"


def _of_bert(step: dict[str, Any]) -> Steps | None:
    strips = step["lowercase"] if step["strip_accents"] is None else step["strip_accents"]
    if not (step["clean_text"] and step["handle_chinese_chars"]) or strips != step["lowercase"]:
        return None
    return Steps("uncased" if step["lowercase"] else "cased", "bert")


def _flat(step: dict[str, Any] | None, inner: str) -> list[dict[str, Any]]:
    """Return the steps that a step is made of."""
    if step is None:
        return []
    return [one for part in step[inner] for one in _flat(part, inner)] if inner in step else [step]


def can_pack(tokenizer: Tokenizer) -> bool:
    """Return whether the page's script can cut text as a tokenizer does."""
    document = json.loads(tokenizer.backend.to_str())
    return tokenizer.kind in MODELS and steps_of(tokenizer, document) is not None


def pack(tokenizers: Sequence[Tokenizer]) -> dict[str, Any]:
    """Return tokenizers and their vocabularies.

    Args:
        tokenizers: Those that `can_pack`. One without spaces is shown by the one with spaces that
            has the same vocabulary, so only the latter is worth packing. Scores are rounded to
            millionths, as ours are anyway; others' ties may then be settled otherwise.
    """
    vocabularies: list[dict[str, Any]] = []
    packed = []
    for tokenizer in tokenizers:
        document = json.loads(tokenizer.backend.to_str())
        steps = steps_of(tokenizer, document)
        if steps is None:
            raise ValueError(f"{tokenizer.name} cannot be packed")
        model = document["model"]
        packed.append(
            {
                "name": tokenizer.name,
                "model": tokenizer.kind,
                "form": steps.form,
                "splitter": steps.splitter,
                "pattern": steps.pattern,
                "isOnBytes": tokenizer.byte_level,
                "fallsBackToBytes": bool(model.get("byte_fallback")),
                "takesWholeWords": bool(model.get("ignore_merges")),
                "prefix": model.get("continuing_subword_prefix") or "",
                "vocabulary": _place(_vocabulary(tokenizer.kind, model), vocabularies),
            }
        )
    return {"tokenizers": packed, "vocabularies": vocabularies}


def _place(vocabulary: dict[str, Any], known: list[dict[str, Any]]) -> int:
    """Return which of the known vocabularies has all that one needs, or add it.

    WordPiece without markers has the pieces of BPE, and needs no more than them.
    """
    for place, other in enumerate(known):
        if other == vocabulary or _is_in(vocabulary, other):
            return place
    known.append(vocabulary)
    return len(known) - 1


def _is_in(pieces: dict[str, Any], merges: dict[str, Any]) -> bool:
    if pieces.keys() != {"letters", "pieces"} or "cuts" not in merges:
        return False
    return set(pieces["pieces"]) == {*merges["letters"], *merges["pieces"]}


def _vocabulary(kind: str, model: dict[str, Any]) -> dict[str, Any]:
    if kind == "unigram":
        return _scored(model["vocab"])
    pieces = sorted(model["vocab"].keys() - set(SPECIALS))  # neighbors alike pack better
    if kind == "wordpiece":
        return {"letters": [], "pieces": pieces}
    joined = [left + right for left, right in model["merges"]]
    made = set(joined)
    return {
        "letters": [piece for piece in pieces if piece not in made],
        "pieces": joined,
        "cuts": [_utf16_length(left) for left, _ in model["merges"]],
    }


def _scored(vocabulary: list[tuple[str, float]]) -> dict[str, Any]:
    """Return pieces, the likeliest first, and how many millionths each scores below the last."""
    costs = {
        piece: round(-score * MILLIONTHS) for piece, score in vocabulary if piece not in SPECIALS
    }
    pieces = sorted(costs, key=costs.__getitem__)
    ordered = [0, *(costs[piece] for piece in pieces)]
    return {
        "letters": [],
        "pieces": pieces,
        "drops": [after - before for before, after in itertools.pairwise(ordered)],
        "unknownScore": min(score for _, score in vocabulary) - UNKNOWN_PENALTY,
    }


def _utf16_length(text: str) -> int:
    """Return the length of a text as JavaScript counts it."""
    return len(text.encode("utf-16-le")) // 2


def explorer(tokenizers: Sequence[Tokenizer], examples: Sequence[str]) -> Widget:
    """Return a box to type in, and what each tokenizer makes of the text.

    Args:
        tokenizers: As `pack` takes them.
        examples: Texts to start with; the first is shown.
    """
    document = to_json(pack(tokenizers), indent=None).encode()
    return Widget(
        name=NAME,
        data={
            "packed": base64.b64encode(zlib.compress(document, 9)).decode(),
            "examples": list(examples),
        },
        script="\n".join(shipped(name) for name in SCRIPTS),
        style=shipped("explorer.css"),
    )


def shipped(name: str) -> str:
    """Return a file of this package."""
    return (importlib.resources.files(__package__) / name).read_text("utf-8")
