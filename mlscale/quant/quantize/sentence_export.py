"""Build the sentence-transformers model of a checkpoint, and verify an export with the library."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from mlscale.core.data.model_files import MODULE_LIST_FILE
from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.forward import ForwardOutput, OutputKind
from mlscale.quant.calibration.examples import INPUT_IDS_KEY, ModelInputs
from mlscale.quant.loading.checkpoint import Checkpoint, takes_text
from mlscale.quant.loading.sentence_model import SentenceModel, Text
from mlscale.quant.loading.sentence_modules import (
    build_sentence_modules,
    describe_unsupported_input,
    load_sentence_modules,
    read_module_list,
)
from mlscale.quant.quantize.auxiliary_files import find_auxiliary_files
from mlscale.quant.quantize.consumers import (
    ExportLoader,
    load_parameters_onto,
    temporary_module_cache,
)
from mlscale.quant.quantize.rows import LoaderVerificationRow
from mlscale.quant.quantize.verify import verify_export
from mlscale.quant.runtime.save import SENTENCE_MODULES_ATTRIBUTE, find_auto_classes

LOADER_NAME = "sentence-transformers"
MAX_TEST_TOKENS = 24
AUTO_CLASSES = frozenset(
    f"AutoModel{head}" for head in ("", "ForMaskedLM", "ForCausalLM", "ForSequenceClassification")
)
"""The classes through which the library loads a text model, and which can run remote code."""


def attach_sentence_model(checkpoint: Checkpoint, run: Run, *, trust: bool) -> Checkpoint:
    """Return the checkpoint with its `sentence_model`, if it has a `modules.json`.

    Raises:
        UserError: A module is not supported, cannot be built, or needs `trust`.
    """
    model: Any = checkpoint.model
    if model is None and (file := checkpoint.path / MODULE_LIST_FILE).is_file():
        name = read_module_list(file)[0]["type"].rpartition(".")[2]
        if name != "Transformer":
            raise UserError(
                f"cannot quantize {checkpoint.path}: {describe_unsupported_input(name)}"
            )
    if checkpoint.module is not None or not takes_text(model):
        return checkpoint
    modules = build_sentence_modules(find_auxiliary_files(checkpoint), model, trust=trust)
    if modules is None:
        return checkpoint
    # Transformers leaves the modules in place when it saves a classifier over an embedding model.
    if type(model).__name__.endswith("Classification") and modules.transformers_model is not model:
        run.note(f"{MODULE_LIST_FILE} is not used, because it omits the classification head")
        return checkpoint
    setattr(model, SENTENCE_MODULES_ATTRIBUTE, True)
    return replace(checkpoint, sentence_model=SentenceModel(modules))


def make_sentence_forward(
    model: SentenceModel, backbone: Any
) -> Callable[[ModelInputs], ForwardOutput]:
    """Return the function from token IDs to the main output, given `use_backbone`'s argument."""
    mode = model.modes[0]
    constants = model.list_constants(mode)
    kind: OutputKind = "hidden states"
    if model.is_reranker:
        kind = "scores" if model.modules.num_labels == 1 else "classes"

    def forward(inputs: ModelInputs) -> ForwardOutput:
        for module in model.list_later_modules():
            module.to(inputs[INPUT_IDS_KEY].device)
        with model.use_backbone(backbone):
            return ForwardOutput(kind, model.compute({**inputs, **constants}, mode)[0])

    return forward


def list_test_texts(model: SentenceModel) -> list[str]:
    """Return texts that reveal lowercasing, stripping, skipped punctuation and query expansion."""
    return [f"  The Café's PRICES (in 2020): $3.50, or more? {model.word}\n", model.word]


def make_test_inputs(model: SentenceModel, inputs: ModelInputs) -> list[Text]:
    """Return the test texts and the start of a batch's first text, as the model's inputs."""
    text = model.tokenizer.decode(
        inputs[INPUT_IDS_KEY][0, :MAX_TEST_TOKENS], skip_special_tokens=True
    )
    return model.make_inputs([f"{text} {model.word}", *list_test_texts(model)])


def check_remote_code(model: SentenceModel) -> None:
    """Raise a `UserError` if the library would load an export without the code that it needs."""
    name = type(model.backbone).__name__
    if AUTO_CLASSES.isdisjoint(find_auto_classes(name)):
        raise UserError(
            f"sentence-transformers cannot load the mlscale format into the module "
            f"{model.module_names[0]}, because it builds {name} without remote code",
            "use --format compressed-tensors with one bit width and no SmoothQuant, or "
            "--format onnx",
        )


def verify_sentence_export(
    directory: Path,
    model: SentenceModel,
    inputs: ModelInputs,
    on_progress: Callable[[str], None],
    *,
    trust: bool,
    has_remote_code: bool,
    unavailable: str,
) -> list[LoaderVerificationRow]:
    """Load an export with the library, and compare its outputs for raw texts in every mode.

    Args:
        directory: Directory of the exported model.
        model: The quantized model that was saved.
        inputs: A batch that provides a text.
        on_progress: Progress callback.
        trust: Whether the checkpoint's own code may run.
        has_remote_code: Whether the backbone needs the code that mlscale has written.
        unavailable: Why Transformers cannot load the export here; empty if it can.

    Raises:
        WorkFailed: The library fails, or its model differs.
    """
    texts = make_test_inputs(model, inputs)
    models = {model.backbone: model}

    def load(directory: Path) -> nn.Module:
        remote = {"trust_remote_code": has_remote_code}  # not for the modules or the tokenizer
        device = model.backbone.device
        with temporary_module_cache(), load_parameters_onto(device):
            modules = load_sentence_modules(
                model.class_name,
                directory,
                trust=trust,
                device=str(device),
                model_kwargs={"dtype": torch.float32, **remote},
            )
        reloaded = SentenceModel(modules)  # this makes the first call, as a user does
        models[reloaded.backbone] = reloaded
        backbone: nn.Module = reloaded.backbone
        return backbone

    def bind(backbone: nn.Module) -> Callable[[ModelInputs], ForwardOutput]:
        # One text at a time, because padding on the left shifts the positions in GPT-2 but not in
        # the OPT model that stores it.
        calls = [([text], mode) for mode in model.modes for text in texts]
        return lambda _: ForwardOutput(
            "hidden states",
            torch.cat([models[backbone].encode(*call)[0].flatten() for call in calls])[None],
        )

    loader = ExportLoader(LOADER_NAME, load, unavailable)
    return verify_export(directory, model.backbone, [loader], inputs, on_progress, bind)
