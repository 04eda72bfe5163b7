"""From a path to a checkpoint, with the tokenizer beside it. No code that comes with it is run."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from transformers import AutoTokenizer  # noqa: TID253 - nothing imports this early

from mlscale.core.data.hub_models import local_model
from mlscale.core.errors import UserError, one_line
from mlscale.core.transformers_models import quiet_transformers
from mlscale.quant.loading.architecture import find_architecture
from mlscale.quant.loading.build import build_model
from mlscale.quant.loading.checkpoint import Checkpoint, Weights
from mlscale.quant.loading.checks import check_finite, sort_tensors, without_tied
from mlscale.quant.loading.configs import find_config
from mlscale.quant.loading.dequantise import dequantised, is_compressed
from mlscale.quant.loading.folders import choose_weights, model_of_run
from mlscale.quant.loading.gguf import read_gguf
from mlscale.quant.loading.kinds import recognise_file
from mlscale.quant.loading.pickled import read_pickled
from mlscale.quant.loading.shards import read_index, read_safetensors
from mlscale.quant.loading.unwrap import unwrap, without_wrappers
from mlscale.quant.loading.words import listed, printable

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from torch import Tensor

    from mlscale.core.runs import Run
    from mlscale.quant.loading.kinds import Format
    from mlscale.quant.probe.config import ProbeConfig
    from mlscale.quant.quantize.config import QuantizeConfig


VOCABULARY_KEYS = ("vocab_size", "n_vocab", "vocabulary_size")
EMBEDDINGS = (
    "embed_tokens.weight",
    "wte.weight",
    "embed_in.weight",
    "word_embeddings.weight",
    "tok_embeddings.weight",
)


def read_checkpoint(config: ProbeConfig | QuantizeConfig, run: Run) -> Checkpoint:
    """Return the checkpoint that a command names; the run notes what was assumed.

    Raises:
        UserError: It cannot be read.
    """
    path = local_model(config.ckpt)
    if path != config.ckpt:
        run.note(f"{config.ckpt} of the hub, commit {path.name[:12]}")
    checkpoint = load_checkpoint(
        path, config=config.model_config, heads=config.heads, trust=config.trust
    )
    for note in checkpoint.notes:
        run.note(note)
    if checkpoint.weights_note:
        run.note(f"weights were {checkpoint.weights_note}")
    return checkpoint


def load_checkpoint(
    path: Path, *, config: Path | None = None, heads: int | None = None, trust: bool = False
) -> Checkpoint:
    """Return a checkpoint: its weights, and its model where the architecture is known.

    Nothing is downloaded, and no code that a file names or brings is run, save on `trust`.

    Args:
        path: A file or folder.
        config: A config.json, or a folder with one, in place of the one beside the file.
        heads: Attention heads, where no config says how many.
        trust: Whether to run the code that a pickle names.

    Raises:
        UserError: It cannot be read, or is not to be; one line says what it is and what to do.
    """
    if heads is not None and heads < 1:
        raise UserError(f"--heads is {heads}", "give the number of attention heads, 1 or more")

    # Which file it is, and what kind
    path = model_of_run(path)
    file, notes = path, list[str]()
    if path.is_dir():
        choice = choose_weights(path)
        file, notes = choice.file, [*choice.notes]
    form = recognise_file(file)
    if form == "gguf":
        return _of_gguf(path, file, notes, given=[config, heads])

    # Its tensors by plain names, all of them usable
    weights = _read(file, form, trust=trust)
    notes += weights.notes
    state, weights_note = weights.state, ""
    if is_compressed(state):
        state, weights_note = dequantised(state, file)
    state, taken = without_wrappers(state)
    tensors = sort_tensors(state, file)
    check_finite(tensors.weights, file)

    # The model: from settings, or from names and shapes
    found = find_config(path, weights.settings, config, heads)
    found = replace(found, was_quantised=found.was_quantised and not weights_note)
    architecture = find_architecture(found, tensors, heads)
    built = build_model(architecture, path)

    # What else there is to know
    kept, tied = without_tied(tensors.weights)
    notes += [*taken, *tensors.notes, *architecture.notes, *built.notes, *_tied_notes(tied)]
    settings = built.model.config.to_dict() if built.model else architecture.config
    folder = path if path.is_dir() else path.parent
    tokenizer, said = read_tokenizer(folder, _vocabulary(settings, kept))
    return Checkpoint(
        path=path,
        kind="huggingface folder" if _is_hugging_face(path) else weights.kind,
        family=built.model.config.model_type if built.model else architecture.family,
        model=built.model,
        state=kept,
        config=settings or found.settings or None,
        tokenizer=tokenizer,
        why_no_model=built.why_not,
        weights_note=weights_note,
        notes=tuple(dict.fromkeys([*notes, *(said if takes_text(built.model) else ())])),
    )


def takes_text(model: Any) -> bool:
    """Return whether there is a model, and it takes token ids."""
    return getattr(model, "main_input_name", None) == "input_ids"


def vocabulary_size(checkpoint: Checkpoint) -> int | None:
    """Return the tokens that a checkpoint has embeddings for, None when that is not known."""
    return _vocabulary(checkpoint.config, checkpoint.state)


def _vocabulary(settings: Mapping[str, Any] | None, state: Mapping[str, Tensor]) -> int | None:
    for key in VOCABULARY_KEYS:
        value = (settings or {}).get(key)
        if isinstance(value, int) and not isinstance(value, bool) and value > 0:
            return value
    sizes = {tensor.shape[0] for name, tensor in state.items() if name.endswith(EMBEDDINGS)}
    return sizes.pop() if len(sizes) == 1 else None


def _read(file: Path, form: Format, *, trust: bool) -> Weights:
    if form == "safetensors":
        return Weights(kind="safetensors", state=read_safetensors(file), settings={})
    if form == "index":
        return read_index(file, trust=trust)
    content, notes = read_pickled(file, form, trust=trust)
    weights = unwrap(content, file)
    return Weights(
        kind=weights.kind,
        state=weights.state,
        settings=weights.settings,
        notes=(*notes, *weights.notes),
    )


def _of_gguf(path: Path, file: Path, notes: list[str], given: list[Any]) -> Checkpoint:
    if any(each is not None for each in given):
        raise UserError(
            f"{file} is a GGUF file, which brings its own settings",
            "leave --model-config and --heads out",
        )
    read = read_gguf(file)
    state = {name: each.detach() for name, each in read.model.state_dict().items()}
    check_finite(state, file)
    kept, tied = without_tied(state)
    return Checkpoint(
        path=path,
        kind="gguf",
        family=read.model.config.model_type,
        model=read.model,
        state=kept,
        config=read.model.config.to_dict(),
        tokenizer=read.tokenizer,
        why_no_model="",
        weights_note=read.weights_note,
        notes=tuple(dict.fromkeys([*notes, *read.notes, *_tied_notes(tied)])),
    )


def _tied_notes(tied: Mapping[str, str]) -> list[str]:
    if not tied:
        return []
    pairs = [f"{name} is {kept}" for name, kept in tied.items()]
    return [f"tied, and counted once: {listed(pairs)}"]


def _is_hugging_face(path: Path) -> bool:
    return path.is_dir() and (path / "config.json").is_file()


FILES = (
    "tokenizer.json",
    "tokenizer_config.json",
    "tokenizer.model",
    "spiece.model",
    "sentencepiece.bpe.model",
    "vocab.json",
    "vocab.txt",
    "tekken.json",
)
MASK = "[MASK]"
SPECIAL = re.compile(r"\[(?:MASK|CLS|SEP|PAD|UNK|BOS|EOS|unused\d+)\]")
"""How BERT's kind of vocabulary writes them; molecules have atoms in brackets too."""
GIVE_IDS = "texts need token ids from elsewhere"


def read_tokenizer(folder: Path, vocabulary: int | None) -> tuple[Any | None, tuple[str, ...]]:
    """Return the tokenizer in a folder, None where there is no usable one, and why that is so.

    Args:
        folder: The folder.
        vocabulary: Tokens that the model has embeddings for, None when that is not known.
    """
    if not any((folder / name).is_file() for name in FILES):
        return None, (f"no tokenizer beside it: {GIVE_IDS}",)
    if reason := _not_words(folder):
        return None, (f"the tokenizer beside it is not used: {reason}; {GIVE_IDS}",)
    try:
        with quiet_transformers():
            tokenizer = AutoTokenizer.from_pretrained(
                folder, local_files_only=True, trust_remote_code=False
            )
            length = len(tokenizer)
            ids = tokenizer("a test")["input_ids"]
            words = tokenizer.get_vocab()
            for name in (*tokenizer.get_added_vocab(), *tokenizer.all_special_tokens):
                words.pop(name, None)  # a model may lack them: BART's have no row for <mask>
    except Exception as error:  # noqa: BLE001 - files of any content raise any kind
        reason = printable(one_line(error), 160)
        return None, (f"the tokenizer beside it cannot be read: {reason}; {GIVE_IDS}",)
    if not ids:
        return None, (f"the tokenizer beside it makes nothing of a text; {GIVE_IDS}",)
    if vocabulary is not None and max(*words.values(), *ids) >= vocabulary:
        return None, (
            f"the tokenizer beside it has {length:,} tokens and the model {vocabulary:,}: it is "
            f"not used; {GIVE_IDS}",
        )
    return tokenizer, ()


@dataclass(frozen=True, slots=True)
class SpecialIds:
    """Ids that stand for no text, by the names that tokenizers of transformers give them.

    Args:
        mask_token_id: Of the token in place of a masked one.
        all_special_ids: Of all.
    """

    mask_token_id: int
    all_special_ids: tuple[int, ...]


def read_special_ids(folder: Path) -> SpecialIds | None:
    """Return the special ids of a vocabulary that is a list of lines, None without a mask in it.

    Token ids from elsewhere can be masked with them where the tokenizer is not known.
    """
    try:
        lines = (folder / "vocab.txt").read_text(encoding="utf-8").splitlines()
    except (OSError, ValueError):
        return None
    if MASK not in lines:
        return None
    special = tuple(number for number, line in enumerate(lines) if SPECIAL.fullmatch(line))
    return SpecialIds(lines.index(MASK), special)


def _not_words(folder: Path) -> str:
    """Return why a vocabulary is not WordPiece's, which alone comes as a list of lines.

    Models of molecules and the like keep their vocabulary under the same name, and cut texts
    their own way.
    """
    path = folder / "vocab.txt"
    if not path.is_file() or (folder / "tokenizer.json").is_file():
        return ""
    try:
        lines = path.read_text(encoding="utf-8").splitlines()
    except (OSError, ValueError):
        return "vocab.txt is not readable text"
    if not any(line.startswith("##") for line in lines):
        return "vocab.txt holds no pieces of words (##...), so it is cut by rules of its own"
    return ""
