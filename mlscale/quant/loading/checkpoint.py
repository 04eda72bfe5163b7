"""Data classes for a loaded checkpoint and its provenance."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from mlscale.quant.loading.sentence_model import SentenceModel
from mlscale.quant.loading.vision.libraries import VisionArchitecture

UNUSED_TENSORS_SUBDIR = "unused_tensors"
"""In an export, holds the tensors that the model does not load."""
VOCAB_SIZE_KEYS = ("vocab_size", "n_vocab", "vocabulary_size")
EMBEDDING_WEIGHT_SUFFIXES = (
    "embed_tokens.weight",
    "wte.weight",
    "embed_in.weight",
    "word_embeddings.weight",
    "tok_embeddings.weight",
    "shared.weight",
)


class CustomModelCodeNote(str):
    """A note that the config names a model class in the checkpoint's own code.

    Attributes:
        unknown_classes: The names of those classes that Transformers has not adopted.
    """

    unknown_classes: tuple[str, ...] = ()


class PreprocessingNote(str):
    """A note on how the images of a torchvision or timm model are preprocessed."""

    __slots__ = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelIdentification:
    """Where a checkpoint's config and tokenizer came from; stored in `result.json`.

    Args:
        base_model: Hub ID or directory of the base model, if one was matched or given.
        base_model_method: How the base model was determined.
        config_source: Where the config came from.
        tokenizer_source: Where the tokenizer or preprocessor came from; None without one.
        confirmed_by: "loss" or "embeddings" if that check confirmed the tokenizer.
        loss: Language modeling loss on a short English text, in nats per token.
        num_heads: Number of attention heads, if it had to be inferred.
        heads_method: "loss", "weights", or "assumed" if neither was conclusive.
    """

    base_model: str | None = None
    base_model_method: str | None = None
    config_source: str | None = None
    tokenizer_source: str | None = None
    confirmed_by: str | None = None
    loss: float | None = None
    num_heads: int | None = None
    heads_method: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ModuleSource:
    """The origin of a model that Transformers did not build.

    Args:
        build: Returns another instance, without the checkpoint's weights.
        prefix: The prefix of the module's tensors in the checkpoint, e.g. "model." from Lightning.
        architecture: The torchvision or timm model; None for a module of `--model-factory`.
        transform: Converts a Pillow image to the input of that model.
        make_transform: Returns the transform for another image size, and a description of it.
        records_image_size: Whether the checkpoint determines the image size of `transform`.
        label_names: The name of each class, if the checkpoint has them.
        wordnet_ids: The WordNet ID of each class of an ImageNet model, e.g. "n01440764".
        num_stored_bytes: The size of the module's tensors in the checkpoint.
    """

    build: Callable[[], nn.Module]
    prefix: str = ""
    architecture: VisionArchitecture | None = None
    transform: Callable[[Any], Tensor] | None = None
    make_transform: Callable[[int], tuple[Callable[[Any], Tensor], str]] | None = None
    records_image_size: bool = False
    label_names: tuple[str, ...] = ()
    wordnet_ids: tuple[str, ...] = ()
    num_stored_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """A loaded checkpoint: its weights and, if available, its model and tokenizer.

    Args:
        path: The file or directory that the user named.
        kind: "huggingface folder", "safetensors", "sharded safetensors", "state dict", "lightning",
            "training dict", "lora adapter", "gguf" or "onnx".
        family: Transformers model type, e.g. "llama"; None if unknown.
        model: The model in float32 and evaluation mode on the CPU; None if only the weights are
            available. If the file stores float32, the parameters share memory with `state`:
            in-place changes affect both, but never the file.
        state: State dict without wrapper prefixes, with tied tensors listed once. It is
            memory-mapped if the format allows, so tensors are loaded on first use.
        config: Model config values. `notes` states their origin.
        tokenizer: Transformers tokenizer, or None.
        why_no_model: One-line reason why no model could be built; "" on success.
        weights_note: How the weights were transformed on loading, e.g. dequantized; "" otherwise.
        notes: Distinct messages about assumptions, defaults and skipped tensors.
        identification: Where the config and the tokenizer came from.
        preprocessing_folder: Directory with the tokenizer or preprocessor files, if they are not
            next to the weights.
        has_foreign_config: Whether the config file next to the weights belongs to another model.
        base_folder: Directory of the base model, if the checkpoint has no config of its own.
        dtype: The dtype in which Transformers would load the checkpoint, e.g. "bfloat16".
        unused_tensors: The stored tensors that are not part of `model`, in their stored dtypes.
        unused_matrices: The number of weights in those that belong to a layer, such as a head.
        layout: The codebase whose tensor layout the file has, e.g. "nanoGPT"; "" for Transformers.
        module: Where `model` came from, unless Transformers built it or a caller passed it.
        likely_architecture: The torchvision or timm model that fits tensors without a `model`.
        image_size: The value of `--image-size`.
        sentence_model: What sentence-transformers has built around `model`, for an export.
    """

    path: Path
    kind: str
    family: str | None
    model: nn.Module | None
    state: Mapping[str, Tensor]
    config: Mapping[str, Any] | None
    tokenizer: Any | None
    why_no_model: str
    weights_note: str
    notes: tuple[str, ...]
    identification: ModelIdentification = ModelIdentification()
    preprocessing_folder: Path | None = None
    has_foreign_config: bool = False
    base_folder: Path | None = None
    dtype: str = "float32"
    unused_tensors: Mapping[str, Tensor] = field(default_factory=dict)
    unused_matrices: Mapping[str, int] = field(default_factory=dict)
    layout: str = ""
    module: ModuleSource | None = None
    likely_architecture: str = ""
    image_size: int | None = None
    sentence_model: SentenceModel | None = None

    @property
    def folder(self) -> Path:
        """Directory with the tokenizer or preprocessor files."""
        return self.preprocessing_folder or (self.path if self.path.is_dir() else self.path.parent)

    @property
    def ignores_custom_code(self) -> bool:
        """Whether `model` has a class from Transformers instead of the checkpoint's own."""
        return any(isinstance(note, CustomModelCodeNote) for note in self.notes)

    @property
    def unknown_model_classes(self) -> list[str]:
        """The model classes of the checkpoint's own code that Transformers lacks."""
        notes = (note for note in self.notes if isinstance(note, CustomModelCodeNote))
        return [name for note in notes for name in note.unknown_classes]

    def with_notes(self, *notes: str) -> Checkpoint:
        """Return a copy with additional notes."""
        return replace(self, notes=(*self.notes, *notes))

    def with_identification(self, **fields: Any) -> Checkpoint:
        """Return a copy with the given fields of `identification` updated."""
        return replace(self, identification=replace(self.identification, **fields))


def takes_text(model: Any) -> bool:
    """Return whether there is a model and its main input is token IDs."""
    return getattr(model, "main_input_name", None) == "input_ids"


def is_backbone(model: Any) -> bool:
    """Return whether a model is a Transformers model without a head, such as `BertModel`."""
    # `Llama4ForCausalLM` names a base model that it lacks, so `base_model` is the model itself.
    is_base_model: bool = getattr(model, "base_model", None) is model
    return is_base_model and model.get_output_embeddings() is None


def get_text_settings(settings: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return config values, overridden by those in the `text_config` of a multimodal model."""
    settings = settings or {}
    nested = settings.get("text_config")
    return {**settings, **nested} if isinstance(nested, Mapping) else settings


def get_vocab_size(checkpoint: Checkpoint) -> int | None:
    """Return the number of rows of a checkpoint's embedding table, if known."""
    for key in VOCAB_SIZE_KEYS:
        value = get_text_settings(checkpoint.config).get(key)
        if isinstance(value, int) and not isinstance(value, bool) and value > 0:
            return value
    table = find_embedding_table(checkpoint.state)
    return None if table is None else len(table)


def count_tensor_bytes(tensors: Iterable[Tensor]) -> int:
    """Return the size of some tensors, counting tied ones once."""
    return sum({(x.data_ptr(), x.numel()): x.numel() * x.element_size() for x in tensors}.values())


def find_embedding_table(state: Mapping[str, Tensor]) -> Tensor | None:
    """Return the token embedding table of a state dict, or None if it is absent or ambiguous."""
    tables = [
        tensor
        for name, tensor in state.items()
        if name.endswith(EMBEDDING_WEIGHT_SUFFIXES) and tensor.dim() == 2
    ]
    return tables[0] if len({len(table) for table in tables}) == 1 else None


@dataclass(frozen=True, slots=True, kw_only=True)
class RawWeights:
    """The unvalidated contents of a weights file.

    Args:
        kind: Container format, as in `Checkpoint`.
        state: State dict.
        settings: Model or training hyperparameters stored with the tensors; empty if none.
        notes: Messages about how the file was read.
    """

    kind: str
    state: Mapping[str, Tensor]
    settings: Mapping[str, Any]
    notes: tuple[str, ...] = ()
