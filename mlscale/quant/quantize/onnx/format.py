"""The ONNX format. The module stays unchanged, and ONNX Runtime computes all quantized outputs."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.data.tokenizer_files import align_auto_tokenizer
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError, WorkFailed, summarize_error
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.runs.run import Run
from mlscale.core.streaming.tensor import has_lazy_tensors
from mlscale.core.system.files import translate_write_errors, write_atomic
from mlscale.core.system.shell import format_install_command
from mlscale.core.system.signatures import read_signature
from mlscale.quant.analysis.forward import ForwardOutput, OutputKind, run_on_device
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.calibration.examples import (
    INPUT_IDS_KEY,
    CalibrationData,
    ModelInputs,
    to_truncated_batch,
)
from mlscale.quant.custom.batches import ForwardArguments, UserBatches
from mlscale.quant.custom.forward import inspect_module_output
from mlscale.quant.evidence import is_default_data
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.quantize.auxiliary_files import copy_files, find_auxiliary_files
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.formats.base import (
    ExportedModel,
    ExportFormat,
    ExportSize,
    QuantizationJob,
    QuantizationSummary,
)
from mlscale.quant.quantize.onnx.heads import MeanPooling, SentenceHead, count_read_positions
from mlscale.quant.quantize.onnx.support import (
    ONNX_FILE,
    check_model,
    name_layers,
    resolve_kept_names,
)
from mlscale.quant.quantize.resources import DiskSpace
from mlscale.quant.quantize.rows import VerificationTable
from mlscale.quant.quantize.sentence_export import make_sentence_forward, make_test_inputs
from mlscale.quant.quantize.tasks.embeddings import MEAN_POOLING, is_embedding_model
from mlscale.quant.quantize.unfuse import FusedExperts
from mlscale.quant.runtime.module_files import STANDALONE_FILE

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.convert import QuantizedGraph
    from mlscale.quant.quantize.onnx.session import Feeds, Session

REQUIRED_PACKAGES = ("onnx", "onnxruntime", "onnxscript")
TRACED_TOKENS = 24
MAX_CALIBRATION_VALUES = 2**20
"""Larger batches are split, because calibration holds the inputs of all layers at once."""


class OnnxFormat(ExportFormat):
    """One int8 `model.onnx`, with its tokenizer or preprocessing, its labels and an example."""

    name = "onnx"
    verification_hint = "exclude layers with --keep, or omit --format onnx"
    stores_blocks = False

    @classmethod
    def check_installed(cls, subject: str = "--format onnx") -> None:
        """Require the `onnx` extra."""
        if missing := [name for name in REQUIRED_PACKAGES if not importlib.util.find_spec(name)]:
            raise UserError(
                f"{subject} requires the 'onnx' extra, but {missing[0]} is not installed",
                format_install_command("onnx"),
            )

    def __init__(self, config: QuantizeConfig, checkpoint: Checkpoint, run: Run) -> None:
        model: Any = checkpoint.model
        library = checkpoint.sentence_model
        # The config of Qwen3-Embedding names a language modeling head, which it does not use.
        exported = library.backbone if library else model
        used = set(map(id, exported.parameters()))
        omitted = {name: x for name, x in model.named_parameters() if id(x) not in used}
        checkpoint = replace(
            checkpoint, model=exported, unused_tensors={**checkpoint.unused_tensors, **omitted}
        )
        check_model(checkpoint)
        if config.images and config.sampling == "auto":
            # The first images of a sorted directory have one class, and static scales would clip
            # the others.
            config = replace(config, sampling="spread")
        super().__init__(config, checkpoint, run)
        self._kept = resolve_kept_names(config.keep, model, exported)
        self._head: MeanPooling | SentenceHead | None = None
        if library is not None:
            self._head = SentenceHead(library)
            if not type(exported).__name__.endswith("Classification"):  # its logits are an output
                self.bind_forward = functools.partial(make_sentence_forward, library)
            run.note(f"the output {library.output_name} is that of the {library.description}")
        elif is_embedding_model(checkpoint):
            self._head = MeanPooling()
            run.note(f"the output sentence_embedding has {MEAN_POOLING}")

    def estimate_disk_space(self) -> DiskSpace:
        """Return one byte for each weight of a matrix to quantize, and four for the others."""
        names = name_layers(self.model)
        num_bytes = 0
        for param in self.model.parameters():
            is_quantized = param.dim() > 1 and self._kept.isdisjoint(names.get(id(param), ()))
            num_bytes += param.numel() * (1 if is_quantized else 4)
        return DiskSpace(0, num_bytes)

    def prepare(self, examples: CalibrationData) -> dict[str, FusedExperts]:
        """Export the float32 graph, and check it against PyTorch."""
        from mlscale.quant.quantize.onnx.interface import ModuleInterface
        from mlscale.quant.quantize.onnx.trace import check_sentence_outputs, trace_model

        if has_lazy_tensors(self.model):
            raise UserError(
                "not enough memory for --format onnx, which cannot stream the weights from disk",
                "free some memory, or omit --format onnx",
            )
        config = self.config
        self.run.reporter.progress(0, None, "exporting and checking the float32 graph")
        first = to_truncated_batch(examples.inputs[0], TRACED_TOKENS)
        if self.checkpoint.module is None:
            with torch.no_grad():  # it explains why a model does not run
                self.bind_forward(self.model)(first)
        else:
            forward = inspect_module_output(
                self.model,
                examples,
                config.model_output,
                self.run,
                allows_detections=bool(config.task),
            )
            self.bind_forward = forward.bind
            self.has_comparable_outputs = forward.is_comparable
        batches = [first, *(batch.inputs for batch in examples.batches(config.batch_tokens))]
        calls = [self._to_call(examples, inputs) for inputs in batches]
        with self._use_eager_attention():
            self._interface = ModuleInterface(
                self.model, calls[0], self._head, takes_text=INPUT_IDS_KEY in first
            )
            feeds = [self._interface.to_feeds(call.args, call.kwargs) for call in calls]
            self._traced = trace_model(self._interface, feeds, self._describe_alternative())
        if isinstance(self._head, SentenceHead):
            texts = make_test_inputs(self._head.model, first)
            self._traced = check_sentence_outputs(self._traced, self._interface, self._head, texts)
        self._batches: Sequence[Feeds] = feeds[1:]
        return {}

    def quantize(self, job: QuantizationJob) -> QuantizationSummary:
        """Quantize the graph, and open the very bytes that will be written."""
        from mlscale.quant.quantize.onnx.convert import quantize_graph
        from mlscale.quant.quantize.onnx.fallback import quantize_with_fallback
        from mlscale.quant.quantize.onnx.session import Session
        from mlscale.quant.quantize.onnx.usage import build_usage_files

        examples = job.prober.examples
        self.run.note(examples.source.format_summary())
        batches = [part for feeds in self._batches for part in self._split(feeds)]

        def quantize(kept: Collection[str]) -> QuantizedGraph:
            return quantize_graph(
                self._traced.graph,
                batches,
                scheme=self.config.scheme,
                has_own_data=not is_default_data(self.config),
                logits=self._list_logits(job.prober.kind),
                kept={*self._kept, *kept},
                routers=job.prober.coverage.routers,
                num_read_positions=count_read_positions(self.checkpoint.sentence_model),
                on_progress=self.run.reporter.progress,
            )

        compared, references = job.compared
        if job.prober.kind == "words":
            compared = []

        def compare(session: Session, count: int) -> ModelComparison:
            forward = self._describe_exported(session).forward
            comparison = ModelComparison(job.prober.kind)
            with torch.inference_mode():
                for index, batch in enumerate(compared[:count]):
                    comparison.add(batch, references[index], forward(batch.inputs))
            return comparison

        self._quantized = quantized = quantize_with_fallback(
            self, self._traced.graph, quantize, compare, compared
        )
        if quantized.has_static_scales and is_default_data(self.config):
            self.run.note(
                WarningNote(
                    "the scales of the convolutions fit the built-in images, and clip larger "
                    "values; calibrate on your own with --images DIR"
                )
            )
        self._session = Session(quantized.content)
        self._files = build_usage_files(self.checkpoint, examples.kind, self._head, self.run)
        self.exported = self._describe_exported(self._session)
        return self._summarize(examples)

    def _summarize(self, examples: CalibrationData | None) -> QuantizationSummary:
        from mlscale.quant.quantize.onnx.plan import REASON_KEPT
        from mlscale.quant.quantize.onnx.session import Session

        quantized = self._quantized
        for note in quantized.token_passes.iter_notes():
            self.run.note(note)
        return QuantizationSummary(
            export_format=self,
            schemes=quantized.schemes,
            replaced=quantized.records,
            kept=quantized.float_layers.get(REASON_KEPT, []),
            heads=(),
            calibration=examples,
            rtn_baseline=None,
            skipped=(),
            float_compute=quantized.unfused,
            scheme_choice=quantized.choice,
            onnx={
                "inputs": self._session.input_shapes,
                "outputs": self._session.output_names,
                "float_layers": quantized.float_layers,
                "token_passes": quantized.token_passes._asdict(),
                "float32_error": self._traced.error,
                "checked_shapes": len(self._traced.checked),
                "onnxruntime": Session.version,
            },
        )

    def write(self, directory: Path, summary: QuantizationSummary) -> None:
        """Write the model and the files that its users need."""
        if self.checkpoint.module is None:
            copy_files(find_auxiliary_files(self.checkpoint), directory)
            write_atomic(directory / "config.json", self.model.config.to_json_string())
            if self.checkpoint.sentence_model is None:
                align_auto_tokenizer(directory)
        self._write_files(directory)

    def _write_files(self, directory: Path) -> None:
        with translate_write_errors(directory):
            directory.mkdir(parents=True, exist_ok=True)
            (directory / ONNX_FILE).write_bytes(self._quantized.content)
        for name, text in self._files.items():
            write_atomic(directory / name, text.rstrip("\n") + "\n")

    def verify(
        self, directory: Path, inputs: ModelInputs, on_progress: Callable[[str], None]
    ) -> VerificationTable:
        """Run the file on the shapes of the float32 check. It must equal the evaluated model."""
        from mlscale.quant.quantize.onnx.session import Session, SessionError

        self.run.reporter.progress(0, None, f"verifying {ONNX_FILE}")
        path = directory / ONNX_FILE
        if path.read_bytes() != self._quantized.content:
            raise WorkFailed(f"{ONNX_FILE} differs from the evaluated model")
        try:
            session = Session(path)
            for feeds, expected in self._traced.checked:
                for name, output in session.run(feeds).items():
                    if expected[name] and not output.isfinite().all():
                        raise WorkFailed(f"the quantized model's output {name} is NaN or infinite")
        except SessionError as error:
            raise WorkFailed(
                f"ONNX Runtime fails on {ONNX_FILE}: {summarize_error(error)}"
            ) from None
        return {
            "status": "passed",
            "loaders": [
                {"loader": "onnxruntime", "status": "passed", "output_error": None, "reason": None}
            ],
        }

    def measure(self, summary: QuantizationSummary, num_weights: int) -> ExportSize:
        """Return the size of the initializers, and that of the file."""
        num_bytes = self._quantized.num_weight_bytes
        return ExportSize(num_bytes, len(self._quantized.content), 8 * num_bytes / num_weights)

    def _list_logits(self, kind: OutputKind) -> list[str]:
        """Return the outputs that hold a classifier's logits, and not e.g. its features or maps."""
        outputs = self._traced.graph.model.graph.outputs
        names = [
            str(value.name)
            for value in outputs
            if len(value.shape or ()) in (2, 3)
            and value.dtype is not None
            and value.dtype.is_floating_point()
            and "box" not in str(value.name)
        ]
        if kind not in ("classes", "words"):
            return []
        return [name for name in names if name.endswith("logits")] or names[:1]

    def _describe_alternative(self) -> str:
        if self.checkpoint.module is None:
            return "omit --format onnx for a PyTorch model"
        return (
            f"omit --format onnx for int8 weights that the export's {STANDALONE_FILE} loads with "
            "PyTorch alone"
        )

    def _to_call(self, examples: CalibrationData, inputs: ModelInputs) -> ForwardArguments:
        if isinstance(examples, UserBatches):
            return examples.get_call(inputs)
        if self.checkpoint.module is not None:
            return ForwardArguments((inputs["pixel_values"],), {})
        accepted = read_signature(self.model.forward).parameters
        kwargs: dict[str, Any] = dict(inputs)
        if INPUT_IDS_KEY in inputs:
            ids_BN = inputs[INPUT_IDS_KEY]
            kwargs = {INPUT_IDS_KEY: ids_BN}
            if "attention_mask" in accepted:
                kwargs["attention_mask"] = torch.ones_like(ids_BN)
            if (
                "token_type_ids" in accepted
                and getattr(self.model.config, "type_vocab_size", 0) > 1
            ):
                kwargs["token_type_ids"] = inputs.get("token_type_ids", torch.zeros_like(ids_BN))
        if isinstance(self._head, SentenceHead):
            kwargs = self._head.adapt_arguments(kwargs)
        if "use_cache" in accepted:
            kwargs["use_cache"] = False
        return ForwardArguments((), kwargs)

    @contextlib.contextmanager
    def _use_eager_attention(self) -> Iterator[None]:
        """Export attention without the checks for NaN that come with the fused function."""
        if self.checkpoint.module is not None:
            yield
            return
        original = self.model.config._attn_implementation
        with quiet_transformers():
            self.model.set_attn_implementation("eager")
            try:
                yield
            finally:
                self.model.set_attn_implementation(original)

    def _split(self, feeds: Feeds) -> list[Feeds]:
        graph = self._traced.graph.model.graph
        if not all(value.shape and str(value.shape[0]) == "batch" for value in graph.inputs):
            return [feeds]
        count = len(next(iter(feeds.values())))
        size = max(1, count * MAX_CALIBRATION_VALUES // sum(x.numel() for x in feeds.values()))
        return [
            {name: x[start : start + size] for name, x in feeds.items()}
            for start in range(0, count, size)
        ]

    def _describe_exported(self, session: Session) -> ExportedModel:
        from mlscale.quant.quantize.onnx.convert import prevent_layer_norm_fusion
        from mlscale.quant.quantize.onnx.interface import OnnxModule

        def bind(module: OnnxModule) -> Callable[[ModelInputs], ForwardOutput]:
            return run_on_device(self.bind_forward(module), torch.device("cpu"))

        def load_float32() -> Callable[[ModelInputs], ForwardOutput]:
            model = self._traced.graph.model.clone()
            prevent_layer_norm_fusion(model.graph)  # so that the speedup is that of int8 alone
            return bind(OnnxModule(self._interface, session.from_graph(model)))

        module = OnnxModule(self._interface, session)
        return ExportedModel(module, bind(module), load_float32)
