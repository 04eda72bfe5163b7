"""Texts put to a fine-tuned model, and its outputs as labels with probabilities.

Those of like length go to the model together, long ones with tags in windows that overlap. A word
has the tag of its first token: the aggregation strategy "first" of transformers' pipeline.

Shape letters: B texts; T tokens, special ones included; C outputs.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from scipy.special import expit, softmax

from mlscale.pretrain.data.framing import Framed
from mlscale.pretrain.finetune.tasks.tags import LETTERS, have_spans, spans_of
from mlscale.pretrain.trained import plain_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.pretrain.trained import Trained

Kind = Literal["classes", "number", "labels", "spans"]
Answer = dict[str, Any]
"""`predicted` and `probability`, and `probabilities` by label where a text has one or several."""
Floats = NDArray[np.float32]
ABOVE = 0.5
"""The probability from which on a text has a label, where it may have several."""
CHARS_A_TOKEN = 16
"""So much of a long text is cut into tokens for each token that fits into a window."""
OVERLAP_FRAC = 1 / 4
"""Of a window, read again at the beginning of the next one: tags need words on both sides."""
MOST_TOKENS = 16_384
"""Of a batch, with those that fill it up: long texts go to the model a few at a time."""


def kind_of(settings: Any) -> Kind:
    """Return what a model predicts, by its configuration."""
    if str((settings.architectures or [""])[0]).endswith("ForTokenClassification"):
        return "spans"
    if settings.problem_type == "multi_label_classification":
        return "labels"
    return "number" if settings.num_labels == 1 else "classes"


def answer_of(logits_C: Floats, kind: Kind, settings: Any) -> Answer:
    """Return what a model predicts of a text.

    Args:
        logits_C: (C,) its outputs.
        kind: Anything but "spans".
        settings: The model's configuration.
    """
    if kind == "number":
        value = float(logits_C[0])
        is_number = settings.problem_type == "regression"
        return {"predicted": value if is_number else float(expit(value))}
    shares_C = softmax(logits_C) if kind == "classes" else expit(logits_C)
    shares = {str(settings.id2label[place]): float(p) for place, p in enumerate(shares_C)}
    if kind == "classes":
        best = str(settings.id2label[int(np.argmax(logits_C))])
        return {"predicted": best, "probability": shares[best], "probabilities": shares}
    above = [name for name, share in shares.items() if share > ABOVE]
    return {
        "predicted": above,
        "probability": [shares[name] for name in above],
        "probabilities": shares,
    }


@dataclass(frozen=True, slots=True, eq=False)
class Window:
    """A part of a text that fits into the model.

    Args:
        framed: Its tokens.
        begin: Where it begins in the text, in characters.
        first: From where on its words count.
        last: Up to where.
    """

    framed: Framed
    begin: int
    first: int
    last: int


class Word(NamedTuple):
    """A word of a text: where it begins and ends, its tag, and how probable that is."""

    begin: int
    end: int
    tag: str
    probability: float


def windows_of(trained: Trained, text: str, framed: Framed) -> list[Window]:
    """Return the parts in which a text is read, one of most texts."""
    found, begin, first, end = [], 0, 0, len(text)
    while True:
        starts = _starts(framed)
        if (end == len(text) and not framed.is_cut) or len(starts) < 2:
            found.append(Window(framed, begin, first, len(text)))
            return found
        step = starts[int((1 - OVERLAP_FRAC) * len(starts))]
        last = begin + starts[int((1 - OVERLAP_FRAC / 2) * len(starts))]
        found.append(Window(framed, begin, first, last))
        begin, first = begin + step, last
        end = min(len(text), begin + CHARS_A_TOKEN * trained.most_tokens)
        (framed,) = trained.read([[text[begin:end]]], length=trained.most_tokens)


def _starts(framed: Framed) -> list[int]:
    """Return where words begin, in characters."""
    begins = np.flatnonzero((np.diff(framed.word_T, prepend=-1) != 0) & (framed.word_T >= 0))
    starts: list[int] = framed.spans_T2[begins, 0].tolist()
    return starts


def words_in(window: Window, text: str, logits_TC: Floats, labels: Mapping[int, str]) -> list[Word]:
    """Return the words of a window that count.

    Args:
        window: The window.
        text: The whole text.
        logits_TC: (T, C) outputs of its tokens.
        labels: Names of tags.
    """
    words: list[Word] = []
    shares_TC, number = softmax(logits_TC, axis=-1), -1
    tokens = zip(window.framed.word_T.tolist(), window.framed.spans_T2.tolist(), strict=True)
    for place, (word, span) in enumerate(tokens):
        begin, end = (window.begin + one for one in span)
        begin += len(text[begin:end]) - len(text[begin:end].lstrip())  # a space may go with a word
        if word < 0 or begin == end:
            continue
        if word == number:
            words[-1] = words[-1]._replace(end=end)
            continue
        tag, number = int(shares_TC[place].argmax()), word
        words.append(Word(begin, end, str(labels[tag]), float(shares_TC[place, tag])))
    return [one for one in words if window.first <= one.begin < window.last]


def placed(text: str, words: Sequence[Word]) -> list[Word]:
    """Return the words of a text whose whitespace was made one space, placed in the text itself."""
    places: list[int] = []
    for chunk in re.finditer(r"\S+", text):
        places += range(chunk.start(), chunk.end() + 1)  # with the one space behind it
    return [one._replace(begin=places[one.begin], end=places[one.end - 1] + 1) for one in words]


def answer_of_words(text: str, words: Sequence[Word], labels: Mapping[int, str]) -> Answer:
    """Return the spans of a text, or its words where no tag stands for none."""
    tags = [one.tag for one in words]
    if "O" not in labels.values():
        spans = [(place, place, tag) for place, tag in enumerate(tags)]
    else:
        if have_spans(labels.values()):
            tags = [one[0].translate(LETTERS) + one[1:] for one in tags]
        else:
            tags = [one if one == "O" else f"I-{one}" for one in tags]
        spans = [(one.first, one.last, one.kind) for one in sorted(spans_of(tags))]
    predicted: list[dict[str, Any]] = []
    for first, last, label in spans:
        begin, end = words[first].begin, words[last].end
        shares = [one.probability for one in words[first : last + 1]]
        predicted.append(
            {
                "label": label,
                "text": text[begin:end],
                "begin": begin,
                "end": end,
                "probability": sum(shares) / len(shares),
            }
        )
    return {"predicted": predicted}


class Model:
    """A fine-tuned model that answers.

    Attributes:
        kind: What it predicts.
        num_cut: Texts so far that were longer than what it reads.
    """

    def __init__(self, tuned: Trained, *, device: str, batch: int) -> None:
        model: Any = tuned.model
        self._tuned, self._model, self._device = tuned, model.to(device), device
        self._batch = batch if tuned.specials.pad >= 0 else 1
        self._settings = model.config
        self.kind = kind_of(model.config)
        self.num_cut = 0

    def ask(self, texts: Sequence[tuple[str, ...]]) -> list[Answer]:
        """Return the answer to each text, or to each two texts that are judged together."""
        framed = self._tuned.read(texts, length=self._tuned.most_tokens)
        if self.kind == "spans":
            return self._tag([one[0] for one in texts], framed)
        self.num_cut += sum(one.is_cut for one in framed)
        answers: list[Answer] = [{}] * len(texts)
        for place, logits_C in self._outputs(framed):
            answers[place] = answer_of(logits_C, self.kind, self._settings)
        return answers

    def _tag(self, texts: Sequence[str], framed: Sequence[Framed]) -> list[Answer]:
        labels = self._settings.id2label
        given, is_ours = texts, self._tuned.library is None
        if is_ours:  # which read whitespace as one space
            texts = [plain_of(text) for text in texts]
        windows = [
            (place, window)
            for place, (text, one) in enumerate(zip(texts, framed, strict=True))
            for window in windows_of(self._tuned, text, one)
        ]
        found: list[list[Word]] = [[]] * len(windows)
        for number, logits_TC in self._outputs([window.framed for _, window in windows]):
            place, window = windows[number]
            found[number] = words_in(window, texts[place], logits_TC, labels)
        words: list[list[Word]] = [[] for _ in texts]
        for (place, _), own in zip(windows, found, strict=True):
            words[place] += own
        if is_ours:
            words = [placed(*one) for one in zip(given, words, strict=True)]
        return [answer_of_words(*one, labels) for one in zip(given, words, strict=True)]

    def _outputs(self, texts: Sequence[Framed]) -> Iterator[tuple[int, Floats]]:
        """Yield the place of each text and its outputs, (C,) or (T, C)."""
        for places in self._batches([len(one.ids_T) for one in texts]):
            batch = self._tuned.batch([texts[place] for place in places])
            with torch.inference_mode():
                inputs = {name: one.to(self._device) for name, one in batch.items()}
                logits = self._model(**inputs).logits.float().cpu().numpy()
            for place, one in zip(places, logits, strict=True):
                yield place, one[: len(texts[place].ids_T)] if self.kind == "spans" else one

    def _batches(self, sizes: Sequence[int]) -> Iterator[list[int]]:
        """Yield places of texts that are read together, the shortest first."""
        batch: list[int] = []
        for place in sorted(range(len(sizes)), key=sizes.__getitem__):
            is_full = len(batch) == self._batch or (len(batch) + 1) * sizes[place] > MOST_TOKENS
            if batch and is_full:
                yield batch
                batch = []
            batch.append(place)
        if batch:
            yield batch
