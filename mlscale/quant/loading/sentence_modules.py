"""Let sentence-transformers build a checkpoint that has a `modules.json`.

The library reads all files except the backbone's weights. It receives the model that mlscale has
loaded instead, which may have a merged adapter or stay on disk, and which is quantized in place.
"""

from __future__ import annotations

import contextlib
import copy
import json
import logging
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from mlscale.core.data.model_files import MODULE_LIST_FILE
from mlscale.core.data.settings_files import parse_json
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.system.files import translate_write_errors
from mlscale.core.system.hub_kernels import disable_hub_kernels
from mlscale.quant.formatting import sanitize_for_display

SETTINGS_FILE = "config_sentence_transformers.json"
MODEL_CLASSES = {
    "SentenceTransformer": "SentenceTransformer",
    "SparseEncoder": "SparseEncoder",
    "MultiVectorEncoder": "MultiVectorEncoder",
    "ColBERT": "MultiVectorEncoder",  # saved by PyLate
    "CrossEncoder": "CrossEncoder",
}
"""The class that loads each `model_type`. Any other class would replace the modules."""
ACTIVATION_KEYS = ("activation_function", "activation_fn", "sbert_ce_default_activation_function")
TRUST_HINT = "if you trust the checkpoint, pass --trust to run its code"
MAX_CAUSE_LENGTH = 200


def build_sentence_modules(files: Mapping[str, Path], model: Any, *, trust: bool) -> Any | None:
    """Return a checkpoint as a model of sentence-transformers, or None without a `modules.json`.

    The result is a sequence of modules. The first one holds `model`, or the part that it uses.

    Args:
        files: The checkpoint's tokenizer and module files, by their relative names.
        model: Its Transformers model, on the CPU.
        trust: Whether the checkpoint's own code may run.

    Raises:
        UserError: A module cannot be built, or it needs code that is not trusted.
    """
    if MODULE_LIST_FILE not in files:
        return None
    source = files[MODULE_LIST_FILE].parent
    entries = read_module_list(files[MODULE_LIST_FILE])
    if not trust:
        _check_activations(files, model.config.to_dict(), source)
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        with translate_write_errors(directory):
            for file, path in files.items():
                (directory / file).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(path, directory / file)
            model.config.to_json_file(directory / "config.json")
        class_name = _read_class_name(files)

        def build(count: int) -> Any:
            (directory / MODULE_LIST_FILE).write_text(json.dumps(entries[:count]), encoding="utf-8")
            with _provide_backbone(model):
                return load_sentence_modules(class_name, directory, trust=trust)

        try:
            return build(len(entries))
        except Exception as error:  # noqa: BLE001 - invalid files can raise any exception
            failure = error
        # The library's errors do not name the module, so find the first one that causes this one.
        for count in range(1, len(entries) + 1):
            try:
                build(count)
            except Exception as error:  # noqa: BLE001
                if str(error) == str(failure):
                    break
    module = sanitize_for_display(str(entries[count - 1]["type"]))
    if not trust and "trust_remote_code" in str(failure):
        raise UserError(
            f"{source} has the module {module}, which is not part of sentence-transformers",
            TRUST_HINT,
        )
    cause = summarize_error(failure).replace(name, str(source))
    raise UserError(
        f"sentence-transformers cannot build the module {module.rpartition('.')[2]} of {source}: "
        f"{sanitize_for_display(cause, MAX_CAUSE_LENGTH)}",
        "check that the directory is complete, and that sentence-transformers loads it",
    )


def read_module_list(file: Path) -> list[dict[str, Any]]:
    """Return the entries of a `modules.json`, each with a `type` and a `path`.

    Raises:
        UserError: The file is malformed.
    """
    try:
        rows = parse_json(file.read_text(encoding="utf-8-sig"))
        entries = [
            {"name": str(index), **row, "type": str(row["type"]), "path": str(row["path"])}
            for index, row in enumerate(rows)
        ]
    except (KeyError, OSError, TypeError, ValueError) as error:
        raise UserError(f"{file} is not a valid module list: {summarize_error(error)}") from None
    if not entries:
        raise UserError(f"{file} lists no modules")
    return entries


def describe_unsupported_input(module: str) -> str:
    """Return why a model that starts with this module is refused."""
    return (
        f"its first sentence-transformers module, {sanitize_for_display(module)}, is not a "
        "Transformers model in the top directory"
    )


@disable_hub_kernels()
def load_sentence_modules(
    class_name: str, directory: Path, *, trust: bool, device: str = "cpu", **options: Any
) -> Any:
    """Load a directory with a model class of sentence-transformers, offline."""
    with quiet_sentence_transformers():
        import sentence_transformers

        model = getattr(sentence_transformers, class_name)(
            str(directory), device=device, trust_remote_code=trust, local_files_only=True, **options
        )
    return model.eval()


@contextlib.contextmanager
def quiet_sentence_transformers() -> Iterator[None]:
    """Temporarily silence the logs and warnings of sentence-transformers and Transformers."""
    logger = logging.getLogger("sentence_transformers")
    level = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        with quiet_transformers():
            yield
    finally:
        logger.setLevel(level)


def _read_settings(path: Path) -> Mapping[str, Any]:
    """Return the object in a JSON file, or an empty one. The library reports an invalid file."""
    try:
        settings = parse_json(path.read_text(encoding="utf-8-sig"))
    except (OSError, ValueError):
        return {}
    return settings if isinstance(settings, dict) else {}


def _read_class_name(files: Mapping[str, Path]) -> str:
    settings = _read_settings(files[SETTINGS_FILE]) if SETTINGS_FILE in files else {}
    model_type = str(settings.get("model_type", "SentenceTransformer"))
    if model_type not in MODEL_CLASSES:
        raise UserError(
            f"{files[SETTINGS_FILE]} has the model type {sanitize_for_display(model_type)!r}, "
            "which sentence-transformers does not have"
        )
    return MODEL_CLASSES[model_type]


def _check_activations(files: Mapping[str, Path], config: Mapping[str, Any], source: Path) -> None:
    """Reject an activation from outside `torch.nn`, which the library would replace or call."""
    names = [name for name in files if name == SETTINGS_FILE or name.endswith("/config.json")]
    by_file = {name: _read_settings(files[name]) for name in names}
    nested = config.get("sentence_transformers")
    by_file["config.json"] = {**config, **(nested if isinstance(nested, dict) else {})}
    for name, settings in by_file.items():
        for value in (str(settings.get(key)) for key in ACTIVATION_KEYS):
            if "." in value and not value.startswith("torch.nn."):
                raise UserError(
                    f"{source / name} has the activation {sanitize_for_display(value)}, which is "
                    "not part of torch.nn",
                    TRUST_HINT,
                )


@contextlib.contextmanager
def _provide_backbone(model: Any) -> Iterator[None]:
    """Make the first `from_pretrained` of any class return that part of a loaded model."""
    from transformers import PreTrainedModel

    base: Any = PreTrainedModel
    original = vars(base)["from_pretrained"]
    settings = dict(vars(model.config))

    def provide(cls: Any, /, *args: Any, config: Any = None, **kwargs: Any) -> Any:
        base.from_pretrained = original  # a later module may have a model of its own
        if part := next((part for part in model.modules() if type(part) is cls), None):
            return part
        # T5EncoderModel is no submodule of T5Model, but it consists of some.
        with disable_hub_kernels(), torch.device("meta"):
            part = cls(copy.deepcopy(config or model.config))
        for name, _ in list(part.named_children()):
            if not isinstance(child := getattr(model, name, None), torch.nn.Module):
                raise ValueError(f"it needs a {cls.__name__}, not a {type(model).__name__}")
            setattr(part, name, child)
        return part

    base.from_pretrained = classmethod(provide)
    try:
        yield
    finally:
        base.from_pretrained = original
        vars(model.config).update(settings)  # a CrossEncoder removes its activation from there
