"""Loading of a Transformers model with the head that an objective needs."""

from __future__ import annotations

import copy
import functools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import torch
import transformers
from torch import nn

from mlscale.core.data.base_models import find_trained_base
from mlscale.core.data.copies import MAX_LISTED_CLASSES
from mlscale.core.data.hub_models import download_hub_model, resolve_model_path
from mlscale.core.data.kernel_settings import remove_hub_kernels
from mlscale.core.data.model_files import (
    ADAPTER_CONFIG_FILE,
    CLASSIFIER_CONFIG_FILE,
    GENERATION_CONFIG_FILE,
)
from mlscale.core.data.model_names import (
    BARE_ID_PATTERN,
    HubModel,
    parse_hub_model,
    parse_hub_model_id,
)
from mlscale.core.data.multimodal import ClassNames, find_class_names, find_whole_class
from mlscale.core.data.settings_files import parse_json
from mlscale.core.data.tokenizer_files import disable_dropout, get_backend
from mlscale.core.data.transformers_models import infer_context_length
from mlscale.core.errors import UserError, format_truncated_list, summarize_error
from mlscale.core.runs.reporter import get_active_reporter
from mlscale.core.system.environment import override_environment
from mlscale.core.system.hub_kernels import disable_hub_kernels, select_bitsandbytes_mps_kernel
from mlscale.core.system.legacy_checkpoints import raise_if_legacy_format
from mlscale.supervised.tasks.base import PRETRAINED_DIR
from mlscale.supervised.tasks.pretrained.lazy import (
    LazyLoadError,
    load_lazy_model,
    reads_quantized_weights,
)
from mlscale.supervised.tasks.pretrained.lora import read_base_model_name, require_peft
from mlscale.supervised.tasks.pretrained.quantization import (
    find_conversion_error,
    get_checkpoint_bits,
    make_4bit_config,
    prepare_quantized_layers,
)
from mlscale.supervised.tasks.pretrained.saved_adapter import SavedAdapter
from mlscale.supervised.training.attention import enable_fused_attention

AUTO_CLASS_NAMES = {
    "causal-lm": ("AutoModelForCausalLM", "MODEL_FOR_CAUSAL_LM_MAPPING"),
    "masked-lm": ("AutoModelForMaskedLM", "MODEL_FOR_MASKED_LM_MAPPING"),
    "text-classification": (
        "AutoModelForSequenceClassification",
        "MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING",
    ),
    "image-classification": (
        "AutoModelForImageClassification",
        "MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING",
    ),
}
"""The Transformers auto class of each objective, and its table of supported configurations."""
DEFAULT_SEQ_LEN = 128
MAX_LISTED_MODULES = 3
MPS_LOADING_ENVIRONMENT = {"HF_DEACTIVATE_ASYNC_LOAD": "1"}
"""Transformers otherwise converts the weights in a thread pool, which can crash or hang on MPS."""


class LoadedModel(NamedTuple):
    """A model, and the names of its modules that have weights which the checkpoint lacks."""

    model: Any
    random_modules: Sequence[str] = ()

    @property
    def notes(self) -> list[str]:
        """Messages about the weights that were not in the checkpoint."""
        if not self.random_modules:
            return []
        listed = format_truncated_list(self.random_modules, MAX_LISTED_MODULES)
        return [f"randomly initialized: {listed}"]


@dataclass(frozen=True, eq=False)
class PretrainedModel:
    """A Transformers checkpoint on disk.

    Args:
        name: The value of `--model`.
        directory: The directory of the checkpoint.
        config: Its configuration. Changes apply to the models that are built afterward.
        base_name: The Hub ID or absolute path by which an adapter refers to the checkpoint.
        adapter: The directory of an adapter that `--model` names, which is trained further.
        lora_rank: The rank of a new adapter.
        prefers_whole_class: Whether a causal language model has towers even if it has a text class.
        prefers_lazy_weights: Whether weights on the CPU stay on disk until used, where possible.
    """

    name: str
    directory: Path
    config: Any
    base_name: str = ""
    adapter: Path | None = None
    lora_rank: int | None = None
    prefers_whole_class: bool = False
    prefers_lazy_weights: bool = False

    @property
    def has_adapter(self) -> bool:
        """Whether an adapter is trained, so that the checkpoint's weights are frozen."""
        return self.adapter is not None or bool(self.lora_rank)

    @property
    def adapter_objective(self) -> str | None:
        """The objective with which `adapter` can be trained further, if there is one."""
        if self.adapter is None:
            return None
        if not (self.adapter / CLASSIFIER_CONFIG_FILE).is_file():
            return "causal-lm"
        is_for_text = self.has_head("SequenceClassification")
        return "text-classification" if is_for_text else "image-classification"

    @functools.cached_property
    def class_names(self) -> ClassNames | None:
        """The names in the checkpoint's text class and whole class, if it has both."""
        return find_class_names(self.config)

    @property
    def uses_text_class(self) -> bool:
        """Whether a causal language model is loaded without the checkpoint's towers."""
        return self.class_names is not None and not self.prefers_whole_class

    @property
    def has_only_whole_class(self) -> bool:
        """Whether the checkpoint generates text, but `AutoModelForCausalLM` cannot load it."""
        has_causal_class = type(self.config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING
        return not has_causal_class and find_whole_class(self.config) is not None

    @functools.cached_property
    def saved_adapter(self) -> SavedAdapter | None:
        """The contents of `adapter`, if it is that of a causal language model."""
        is_causal = self.adapter_objective == "causal-lm" and "causal-lm" in self.objectives
        if self.adapter is None or not is_causal:
            return None
        skeleton = replace(self, prefers_whole_class=False)._build_skeleton("causal-lm")
        return SavedAdapter(self.adapter, skeleton)

    @property
    def objectives(self) -> list[str]:
        """The objectives for which Transformers has a model class."""
        supported = [
            objective
            for objective, (_, mapping) in AUTO_CLASS_NAMES.items()
            if type(self.config) in getattr(transformers, mapping)
        ]
        if self.has_only_whole_class:
            supported.append("causal-lm")
        # An encoder's causal LM class attends to future tokens unless `is_decoder` is set.
        is_encoder = "masked-lm" in supported and not getattr(self.config, "is_decoder", False)
        if getattr(self.config, "is_encoder_decoder", False):
            return [name for name in supported if not name.endswith("-lm")]
        return [name for name in supported if not (is_encoder and name == "causal-lm")]

    def has_head(self, suffix: str) -> bool:
        """Return whether the checkpoint was saved from a class whose name has this suffix."""
        return any(name.endswith(suffix) for name in self.config.architectures or ())

    def load_tokenizer(self) -> Any:
        """Load the model's tokenizer, or raise `UserError`."""
        directory = self.directory
        if self.adapter is not None and (self.adapter / "tokenizer_config.json").is_file():
            directory = self.adapter
        tokenizer = _load_component(self.name, directory, "tokenizer", transformers.AutoTokenizer)
        disable_dropout(get_backend(tokenizer))
        if len(tokenizer) <= len(tokenizer.all_special_ids):  # built without any vocabulary file
            raise UserError(
                f"{self.name} has no tokenizer",
                "save it in the model's directory with tokenizer.save_pretrained(DIR)",
            )
        vocab_size = getattr(self.config.get_text_config(), "vocab_size", None)
        if self.saved_adapter is not None:
            vocab_size = self.saved_adapter.choose_vocab_size(len(tokenizer))
        if vocab_size is not None and len(tokenizer) > vocab_size:
            raise UserError(
                f"the tokenizer of {self.name} has {len(tokenizer):,} tokens, but the model has "
                f"only {vocab_size:,} embeddings",
                "call model.resize_token_embeddings(len(tokenizer)) before saving the model",
            )
        template_file = directory / "chat_template.json"  # only the processor reads this file
        if self.has_only_whole_class and not tokenizer.chat_template and template_file.is_file():
            try:
                tokenizer.chat_template = parse_json(template_file.read_bytes())["chat_template"]
            except (OSError, ValueError, KeyError, TypeError) as error:
                raise UserError(f"cannot read {template_file}: {summarize_error(error)}") from None
        return tokenizer

    def read_generation_config(self, directory: Path | None) -> Any:
        """Return the generation config in the checkpoint's or the adapter's directory, or None."""
        if directory is None or not (directory / GENERATION_CONFIG_FILE).is_file():
            return None
        auto_class = transformers.GenerationConfig
        return _load_component(self.name, directory, "generation config", auto_class)

    def load_image_processor(self) -> Any:
        """Load the model's image processor, or raise `UserError`."""
        from transformers.models.auto.image_processing_auto import AutoImageProcessor

        return self._load("image processor", AutoImageProcessor)

    def choose_seq_len(
        self, requested: int | None, objective: str, default: int = DEFAULT_SEQ_LEN
    ) -> int:
        """Return the sequence length, or raise `UserError` if it exceeds the model's context."""
        skeleton = self._build_skeleton(objective)
        limit = infer_context_length(skeleton, self.config.get_text_config().to_dict())
        if requested is not None and requested > limit:
            raise UserError(
                f"--seq-len {requested} exceeds the context length of {self.name} ({limit})",
                f"use --seq-len {limit} or less",
            )
        return requested or min(default, limit)

    def set_classes(self, classes: Sequence[str]) -> dict[str, int]:
        """Size the classification head, and return the index of each class.

        If the checkpoint already predicts classes with these names, its indices are kept.

        Raises:
            UserError: The head of `adapter` predicts other classes.
        """
        known = {str(name).casefold(): int(index) for index, name in self.config.id2label.items()}
        if self.has_head("Classification") and all(name.casefold() in known for name in classes):
            return {name: known[name.casefold()] for name in classes}
        if self.adapter is not None:
            unknown = [repr(name) for name in classes if name.casefold() not in known]
            raise UserError(
                f"the adapter {self.name} does not predict the classes "
                f"{format_truncated_list(unknown, MAX_LISTED_CLASSES)}",
                "use its base model as --model, with --lora-rank",
            )
        self.config.id2label = dict(enumerate(classes))
        self.config.label2id = {name: index for index, name in enumerate(classes)}
        return dict(self.config.label2id)

    def build(self, objective: str) -> nn.Module:
        """Load the model in float32 on the CPU, without an adapter. See `load_weights`."""
        model: nn.Module = self.load_weights(objective, dtype=torch.float32).model
        return model

    def load_skeleton(self, dtype: torch.dtype) -> LoadedModel:
        """Check the files, and return the causal language model on the meta device."""
        if find_spec("accelerate"):
            return self.load_weights("causal-lm", dtype=dtype, device="meta", is_skeleton=True)
        # In their own dtype, the weights are only memory-mapped.
        loaded = self.load_weights("causal-lm", dtype="auto", is_skeleton=True)
        loaded.model.to("meta").to(dtype).tie_weights()
        return loaded

    def load_weights(
        self,
        objective: str,
        *,
        dtype: torch.dtype | str,
        device: str | None = None,
        in_4bit: bool = False,
        is_skeleton: bool = False,
    ) -> LoadedModel:
        """Load the weights. Those that the checkpoint lacks are initialized randomly.

        Args:
            objective: Selects the model's head.
            dtype: The dtype of the weights that are not quantized.
            device: The device to load straight to, which needs Accelerate. Default: the CPU.
            in_4bit: Whether to quantize the linear layers, unless they already are.
            is_skeleton: Whether the model is on the meta device, or will be moved there.

        Raises:
            UserError: The files are unreadable, or they contain almost none of the weights.
        """
        enable_fused_attention()
        options: dict[str, Any] = {
            "dtype": dtype,
            "ignore_mismatched_sizes": objective.endswith("classification"),
        }
        if is_skeleton:  # Hub kernels, which a user may allow, reject the meta device
            options["use_kernels"] = False
        is_quantized = get_checkpoint_bits(self.config) is not None
        if in_4bit and not is_quantized:
            options["quantization_config"] = make_4bit_config(dtype)
        loaded = None
        if self.prefers_lazy_weights and device in (None, "cpu") and dtype != "auto":
            loaded = self._load_lazily(objective, options, is_quantized=in_4bit or is_quantized)
        if device or in_4bit or is_quantized:
            options["device_map"] = {"": device or "cpu"}
        is_mps = device is not None and device.startswith("mps")
        with override_environment(MPS_LOADING_ENVIRONMENT if is_mps else {}):
            model, info = loaded or self._load(
                "model",
                self.get_auto_class(objective),
                config=copy.deepcopy(self.config),
                output_loading_info=True,
                **options,
            )
        new_names = {*info["missing_keys"], *(key for key, *_ in info["mismatched_keys"])}
        if len(new_names) > len(model.state_dict()) / 2:
            raise UserError(
                f"the weights in {self.name} do not match its config.json: "
                f"{len(new_names)} tensors of {type(model).__name__} are missing"
            )
        modules = sorted({name.rpartition(".")[0] or name for name in new_names})
        if in_4bit or is_quantized:
            if modules:
                listed = format_truncated_list(modules, MAX_LISTED_MODULES)
                raise UserError(
                    f"a quantized model needs all weights, but {self.name} lacks {listed}"
                )
            prepare_quantized_layers(model, dtype)
            select_bitsandbytes_mps_kernel()
        return LoadedModel(model, modules)

    def _load_lazily(self, objective: str, options: dict[str, Any], *, is_quantized: bool) -> Any:
        """Return the result of `load_lazy_model`, or None after a note with the cause."""
        cause = "its adapter reads the quantized weights"
        if not (is_quantized and reads_quantized_weights(self.adapter)):
            auto_class = self.get_auto_class(objective)
            try:
                return load_lazy_model(auto_class, self.directory, self.config, **options)
            except LazyLoadError as error:
                cause = str(error)
        get_active_reporter().note(
            f"{self.name} cannot be loaded in parts, so each process loads all its weights "
            f"({cause})"
        )
        return None

    def get_auto_class(self, objective: str) -> Any:
        """Return the Transformers auto class that builds the model for an objective."""
        if objective == "causal-lm" and (self.prefers_whole_class or self.has_only_whole_class):
            return transformers.AutoModelForMultimodalLM
        return getattr(transformers, AUTO_CLASS_NAMES[objective][0])

    def _build_skeleton(self, objective: str) -> Any:
        with disable_hub_kernels(), torch.device("meta"):
            return self.get_auto_class(objective).from_config(copy.deepcopy(self.config))

    def _load(self, component: str, auto_class: Any, **kwargs: Any) -> Any:
        return _load_component(self.name, self.directory, component, auto_class, **kwargs)


def open_pretrained_model(name: str, lora_rank: int | None = None) -> PretrainedModel:
    """Find or download a model, and read its configuration.

    Args:
        name: A model or adapter directory, a run directory that contains one, or a Hub model ID.
        lora_rank: The rank of an adapter to add.

    Raises:
        UserError: The model does not exist, or Transformers cannot train it.
    """
    directory = _find_directory(name)
    base_name = name
    adapter = None
    if (directory / ADAPTER_CONFIG_FILE).is_file() and not (directory / "config.json").is_file():
        if lora_rank:
            raise UserError(
                f"{name} is already an adapter", "remove --lora-rank to train it further"
            )
        require_peft("training an adapter")
        adapter = directory
        base_name = find_trained_base(directory, read_base_model_name(directory))
        try:
            directory = _find_directory(base_name)
        except UserError as error:
            raise UserError(
                f"the base model of {name}: {error.message}",
                f"correct base_model_name_or_path in {adapter / ADAPTER_CONFIG_FILE}",
            ) from None
    elif lora_rank:
        require_peft("--lora-rank")
    if not (directory / "config.json").is_file():
        raise UserError(
            f"--model {name} has no config.json",
            "for a model that is not from Transformers, use --task FILE.py:FUNCTION",
        )
    config_path = directory
    if adapter is not None and (adapter / CLASSIFIER_CONFIG_FILE).is_file():
        config_path = adapter / CLASSIFIER_CONFIG_FILE
    config = _load_component(name, config_path, "configuration", transformers.AutoConfig)
    remove_hub_kernels(config)
    hub_model = parse_hub_model(base_name)
    if Path(base_name).is_dir() or (hub_model and hub_model.subfolder):  # PEFT has no subfolders
        base_name = str(directory.resolve())
    return PretrainedModel(name, directory, config, base_name, adapter, lora_rank)


def _find_directory(name: str) -> Path:
    if Path(name).is_dir() or parse_hub_model_id(name) is not None:
        directory = resolve_model_path(name)
    elif BARE_ID_PATTERN.fullmatch(name) and not Path(name).exists():
        directory = download_hub_model(HubModel(name))
    else:
        raise UserError(
            f"--model {name} is not a directory or a Hugging Face Hub model ID",
            "pass a directory from save_pretrained, or an ID such as distilbert/distilgpt2",
        )
    saved = directory / PRETRAINED_DIR
    is_run = any((saved / file).is_file() for file in ("config.json", ADAPTER_CONFIG_FILE))
    return saved if is_run else directory


@disable_hub_kernels()
def _load_component(
    name: str, directory: Path, component: str, auto_class: Any, **kwargs: Any
) -> Any:
    try:
        return auto_class.from_pretrained(directory, trust_remote_code=False, **kwargs)
    except (torch.OutOfMemoryError, MemoryError):
        raise
    except Exception as error:  # Transformers and its backends raise many types
        raise_if_legacy_format(error, f"the weights file of {name}")
        if cause := find_conversion_error(error):
            raise UserError(f"cannot quantize or convert the weights of {name}: {cause}") from error
        raise UserError(
            f"cannot load the {component} of {name}: {summarize_error(error)}",
            "for a model that needs custom code, use --task FILE.py:FUNCTION",
        ) from error
