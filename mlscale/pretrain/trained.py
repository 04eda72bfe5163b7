"""A trained encoder with all that it was trained with: what fine-tuning and filling in start from.

Shape letters: B texts; T tokens of the longest, special ones included.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from transformers import AutoConfig, AutoModel, PreTrainedModel

from mlscale.core.data.hub_models import hub_name, local_model
from mlscale.core.errors import UserError, one_line
from mlscale.core.tokenizer_files import get_tokenizer_notes
from mlscale.core.transformers_models import quiet_transformers
from mlscale.pretrain.boundaries import Boundary, make_boundary
from mlscale.pretrain.data.framing import Framed, LibraryTokenizer, fill_up, frame
from mlscale.pretrain.data.tokenizer import find_specials
from mlscale.pretrain.export import FOLDER, most_tokens
from mlscale.pretrain.model.batches import Specials
from mlscale.pretrain.model.build import Head, library_class, model_class, saved_head, with_table
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence
    from pathlib import Path

FOREIGN = Boundary(name="its own", stream="kept")
"""Of others' models: whatever their tokenizers do."""
HINT = "a run of `mlscale pretrain run` has one when it is complete"
TUNED_HINT = "a run of `mlscale pretrain finetune` has one when it is complete"


@dataclass(frozen=True, slots=True, eq=False)
class Trained:
    """An encoder and what belongs to it.

    Args:
        model: With its head for masked words, or for what it was fine-tuned for.
        tokenizer: That it was trained with.
        boundary: How it learnt where words begin.
        specials: Ids that are no text.
        library: Frames texts for others' models; None of ours, which are framed as in training.
        missing: Weights that the folder lacks, which are random.
        pooler: Weights of the encoder that only heads for whole texts use, by name.
        notes: Messages for the user about the tokenizer.
    """

    model: PreTrainedModel
    tokenizer: Tokenizer
    boundary: Boundary
    specials: Specials
    library: LibraryTokenizer | None = None
    missing: tuple[str, ...] = ()
    pooler: dict[str, Tensor] = dataclasses.field(default_factory=dict)
    notes: tuple[str, ...] = ()

    @property
    def most_tokens(self) -> int:
        """How many tokens the model reads at most, special ones included."""
        most = most_tokens(self.model)
        return most if self.library is None else min(most, self.library.most_tokens)

    def for_tuning(self) -> Trained:
        """Return it as fine-tuning begins: with the table that its boundary brings in then."""
        table = self.boundary.tuned_table
        if table is None:
            return self
        wider: Any = with_table(self.model, table.rows)
        return dataclasses.replace(self, model=wider.eval(), boundary=as_tuned(self.boundary))

    def read(self, texts: Sequence[Sequence[str]], *, length: int = 512) -> list[Framed]:
        """Return texts in tokens, each by itself or two after one another.

        Args:
            texts: One or two each. For models of ours whitespace is made one space, as in
                pre-training; others' tokenizers take them as they are.
            length: Most tokens, special ones included; what is longer is cut off, as is what the
                model cannot read.
        """
        length = min(length, self.most_tokens)
        if self.library is not None:
            return self.library.frame_all(texts, length)
        plain = [plain_of(text) for together in texts for text in together]
        encoded = iter(self.tokenizer.encode_all(plain, stream=self.boundary.stream))
        return [
            frame([next(encoded) for _ in together], self.specials, self.boundary.table, length)
            for together in texts
        ]

    def batch(self, texts: Sequence[Framed], *, multiple: int = 1) -> dict[str, Tensor]:
        """Return texts in tokens as the model takes them: model(**batch).

        Args:
            texts: As `read` gives them.
            multiple: Of which the number of tokens is one, where the most that the model reads is.
        """
        multiple = math.gcd(multiple, self.most_tokens)
        has_types = self.library is not None and self.library.has_types
        return fill_up(
            texts, self.specials, self.boundary.table, has_types=has_types, multiple=multiple
        )

    def inputs(self, texts: Sequence[str], *, length: int = 512) -> dict[str, Tensor]:
        """Return texts as the model takes them: model(**inputs).

        Args:
            texts: Any.
            length: Most tokens of one; what is longer is cut off.

        Returns:
            (B, T) input_ids and attention_mask, and boundary_ids where the model reads them.
        """
        return self.batch(self.read([[text] for text in texts], length=length))


def plain_of(text: str) -> str:
    """Return a text with whitespace made one space, as encoders of ours read it."""
    return " ".join(text.split())


def as_tuned(boundary: Boundary) -> Boundary:
    """Return a boundary as it is from fine-tuning on."""
    table = boundary.tuned_table or boundary.table
    return dataclasses.replace(boundary, table=table, tuned_table=None)


def load_trained(path: Path | str, *, legacy: bool = False) -> Trained:
    """Return the encoder that `mlscale pretrain run` wrote, or another masked language model.

    Args:
        path: The run's directory, the folder of the model in it, any folder that
            `AutoModelForMaskedLM` loads, or a name of the hub.
        legacy: Keep `AutoTokenizer`'s IDs, to resume a run of an earlier version.

    Raises:
        UserError: There is none, or it cannot be read.
    """
    return load_model(path, "MaskedLM", HINT, legacy=legacy)


def load_tuned(path: Path | str) -> Trained:
    """Return the model that `mlscale pretrain finetune` kept, or another that predicts labels.

    Args:
        path: The run's directory, any folder that `AutoModelForSequenceClassification` or
            `AutoModelForTokenClassification` loads, or a name of the hub.

    Raises:
        UserError: There is none, it cannot be read, or it was not fine-tuned.
    """
    tuned = load_model(path, None, TUNED_HINT)
    if tuned.missing:
        raise UserError(f"{path} was not fine-tuned: it lacks {tuned.missing[0]}", TUNED_HINT)
    return tuned


def load_model(path: Path | str, head: Head | None, hint: str, *, legacy: bool = False) -> Trained:
    """Return a model with what belongs to it.

    Args:
        path: As `load_trained` takes it.
        head: What it is to predict; None for what it was saved for.
        hint: What the folder of such a model would be.
        legacy: See `load_trained`.

    Raises:
        UserError: There is none, or it cannot be read.
    """
    # Its weights, all of its encoder's among them.
    folder, name = model_folder(path, hint), hub_name(path)
    with _readable(name or str(folder), hint), quiet_transformers():
        shape: Any = AutoConfig.from_pretrained(folder, trust_remote_code=False)
        is_ours = hasattr(shape, "mlscale_boundary")
        kind = (model_class if is_ours else library_class)(shape, head or saved_head(shape))
        model, found = kind.from_pretrained(
            folder, trust_remote_code=False, dtype=torch.float32, output_loading_info=True
        )
        missing = tuple(sorted(found["missing_keys"]))
        if any(one.startswith(f"{model.base_model_prefix}.") for one in missing):
            raise UserError(f"{name or folder} lacks weights of its encoder, as {missing[0]}", hint)
        # A model of others keeps its own tokenizer.
        if not is_ours:
            library = LibraryTokenizer(folder, model, legacy=legacy)
            return Trained(
                model=model.eval(),
                tokenizer=load_tokenizer(folder, legacy=legacy),
                boundary=FOREIGN,
                specials=library.specials,
                library=library,
                missing=missing,
                pooler=_pooler(folder, found["unexpected_keys"]),
                notes=get_tokenizer_notes(library.tokenizer),
            )
    # One of ours has a boundary, with its table from fine-tuning on.
    boundary = make_boundary(shape.mlscale_boundary)
    if boundary.table is None and hasattr(shape, "boundary_rows"):
        boundary = as_tuned(boundary)
    notes: list[str] = []
    tokenizer = load_tokenizer(folder, note=notes.append)
    specials = find_specials(tokenizer)
    return Trained(model.eval(), tokenizer, boundary, specials, missing=missing, notes=tuple(notes))


def model_folder(path: Path | str, hint: str) -> Path:
    """Return the folder of a model: of a run, of one's own, or of the hub's cache.

    Raises:
        UserError: There is no model.
    """
    found = local_model(path, weights=True)
    folder = found / FOLDER if (found / FOLDER).is_dir() else found
    is_run = (folder / "result.json").is_file()  # then config.json has its settings
    if is_run or not (folder / "config.json").is_file():
        raise UserError(f"{path} has no trained model", hint)
    return folder


@contextlib.contextmanager
def _readable(name: str, hint: str) -> Iterator[None]:
    """Turn what libraries raise of a folder that they cannot read into one line.

    Raises:
        UserError: It cannot be read.
    """
    try:
        yield
    except UserError:
        raise
    except Exception as error:  # readers of weights and tokenizers have no common type of error
        raise UserError(f"{name} cannot be read: {one_line(error)}", hint) from error


def _pooler(folder: Path, unused: Collection[str]) -> dict[str, Tensor]:
    """Return the encoder's weights that the head for masked words left unused, as BERT has them."""
    if not any("pooler." in name for name in unused):
        return {}
    encoder: Any = AutoModel.from_pretrained(folder, trust_remote_code=False, dtype=torch.float32)
    return {name: one for name, one in encoder.state_dict().items() if name.startswith("pooler.")}
