"""Row types of the result tables of `mlscale quant quantize`."""

from __future__ import annotations

from typing import Any, Literal, NotRequired, TypedDict

from mlscale.quant.analysis.rows import OutputMetrics

TaskKind = Literal["texts", "chat", "embeddings", "images", "speech", "function"]


class TaskMetricRow(TypedDict):
    """A task metric before and after quantization, evaluated on `texts` examples of any kind.

    `change` is a relative change for perplexity, and otherwise a difference. `ci95` is its 95%
    confidence interval. `texts` is None if the user's function returned a single number.
    """

    measured: str
    before: float
    after: float
    change: float
    ci95: tuple[float, float] | None
    texts: int | None


class TaskTable(TaskMetricRow):
    """The "task" table: the main metric, and any `others`.

    `output_error` compares both models' outputs on the examples. It is None for a language model,
    whose logits would be too large to keep, and for tasks that score no single forward pass.
    """

    kind: TaskKind
    others: list[TaskMetricRow]
    source: dict[str, Any]
    output_error: OutputMetrics | None


class UnusedTensorsTable(TypedDict):
    """The checkpoint's tensors that are not part of the exported model, such as a value head.

    `kept_in` is the run's subdirectory that has them unchanged, or None if the format omits them.
    """

    names: list[str]
    kept_in: str | None


class LatencyRow(TypedDict):
    """The duration of a forward pass over `repeats` calls."""

    median_ms: float
    quartiles_ms: tuple[float, float]
    repeats: int


class SpeedTable(TypedDict):
    """The "speed" table: latencies on one batch of `examples` examples.

    For an ONNX model, `quantized` and `onnx_float32` are those of ONNX Runtime. `runtime` is set
    if both models ran in another one than PyTorch.
    """

    original: LatencyRow
    onnx_float32: NotRequired[LatencyRow]
    quantized: LatencyRow
    examples: int
    setup: str
    runtime: NotRequired[str]


WeightOnlyReason = Literal["not faster", "too inaccurate", "needs own data", "no integer kernel"]


class CalibrationErrorRow(TypedDict):
    """The error of a graph's worst output on the calibration data, and the limit for it."""

    metric: Literal["KL divergence", "relative error", "changed fraction"]
    value: float
    limit: float


class SchemeChoiceTable(TypedDict):
    """The "scheme_choice" table of an export without `--scheme`.

    `weight_only` has the layers with the scheme w8, by the reason. `calibration_error` is that of
    integer activations in all layers that they make faster.
    """

    num_integer_layers: int
    weight_only: dict[WeightOnlyReason, list[str]]
    calibration_error: CalibrationErrorRow | None


class OnnxTable(TypedDict):
    """The "onnx" table. `inputs` has their shapes, with names for the dynamic axes.

    `float_layers` has the layers with float32 weights, by the reason. `float32_error` is the
    largest relative error of the unquantized graph, on `checked_shapes` batches. `token_passes`
    has "applied" for `first_token` and for `skip_padding`, or the reason why that pass was not.
    """

    inputs: dict[str, list[int | str]]
    outputs: list[str]
    float_layers: dict[str, list[str]]
    token_passes: dict[str, str]
    float32_error: float
    checked_shapes: int
    onnxruntime: str


class GgufTensorRow(TypedDict):
    """A matrix of a GGUF file. `candidates` has the predicted KL divergence of every type."""

    name: str
    tensor: str
    type: str
    num_weights: int
    num_bytes: int
    predicted_kl: float | None
    candidates: dict[str, float]


class GgufTable(TypedDict):
    """The "gguf" table. `curve` has pairs of a file size and its predicted KL divergence.

    `unquantized` and `uncalibrated` give the reason for each such tensor, by tensor name.
    """

    method: Literal["gptq", "round-to-nearest"]
    predicted_kl: float | None
    tensors: list[GgufTensorRow]
    curve: list[tuple[int, float]]
    unquantized: dict[str, str]
    uncalibrated: dict[str, str]


class LoaderVerificationRow(TypedDict):
    """The result of reloading an export with one loader. `reason` explains a skipped check.

    `first_call` is the method that ran first after loading, if the model ran.
    """

    loader: str
    status: Literal["passed", "skipped"]
    output_error: float | None
    reason: str | None
    first_call: NotRequired[str]


class VllmCompatibility(TypedDict):
    """Whether an export meets the requirements of vLLM, and if not, why."""

    meets_requirements: bool
    reason: str | None


class VerificationTable(TypedDict):
    """The "verification" table of a successful export. The optional keys depend on its format."""

    status: Literal["passed", "skipped"]
    loaders: list[LoaderVerificationRow]
    tolerance: NotRequired[float]
    vllm: NotRequired[VllmCompatibility]
    gguf: NotRequired[dict[str, Any]]
