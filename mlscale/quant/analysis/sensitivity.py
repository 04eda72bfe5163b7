"""Predict each layer's contribution to the end-to-end quantization error from gradients.

The prediction takes one backward pass. To second order, a small logit change dz causes a KL
divergence of dz F dz / 2, where F is the Fisher information of the predicted distribution. The
logits are projected onto a random vector with covariance F, and the gradient g of that projection
is taken at each linear layer's output. An output error e changes the projection by g . e, whose
mean square is dz F dz. A layer's sensitivity is therefore the sum of (g_t . e_t)^2 over tokens t,
where e_t is the scheme's actual error on that token. Errors of different tokens are assumed to be
independent. If a layer is called several times for one token, as with shared weights, its errors
are not independent, so g_t . e_t is summed over the calls before squaring. Neighboring
outputs of a convolution share their rounded inputs, so for it a token is a region of an example.

The log-probability of tokens sampled from the model has gradients with the same covariance, but for
confident predictions that estimate is dominated by tokens that are rarely sampled.

Hidden states and scores are projected onto independent Gaussian noise instead, and the same sum
predicts their squared error: relative to the signal for hidden states, absolute for scores. The
sequences are short, because the backward pass stores all activations. The projections of a
model's further outputs are added, so a layer's sensitivity is the sum over all of them.

Shape letters: B examples; R rows (positions); N positions; V vocabulary, classes or features; O
output features; K outlier features; S schemes; T rows of a tile; I input features.

Source: Kullback 1959, for the KL divergence as a quadratic form of the Fisher information.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from mlscale.core.resources.allocator import return_freed_memory
from mlscale.core.streaming.files import ScratchFile, load_unless_chunked
from mlscale.core.streaming.tensor import LazyTensor, materialize
from mlscale.quant.analysis.channels import ChannelAccumulator
from mlscale.quant.analysis.detection import list_other_outputs
from mlscale.quant.analysis.forward import ForwardOutput, LazyLogitsOutput, OutputKind
from mlscale.quant.analysis.intercept import MatmulCall, MatmulHandler, intercept_matmuls
from mlscale.quant.analysis.layer_inputs import ConvPatches, LayerInput
from mlscale.quant.analysis.output_error import NEGLIGIBLE_KL, NEGLIGIBLE_RELATIVE_ERROR
from mlscale.quant.analysis.outputs import simulate_uncalibrated
from mlscale.quant.analysis.weight_cache import Int8WeightCache
from mlscale.quant.calibration.examples import INPUT_IDS_KEY, CalibrationData, ModelInputs
from mlscale.quant.metrics.tiled_logits import compute_head_logits, compute_hidden_gradient
from mlscale.quant.schemes.declarations import W8A8
from mlscale.quant.structure.linears import LinearRef

MIN_OFFLOADED_NUMEL = 1 << 12
GRADIENT_RANKING_DESCRIPTION = "quantization error predicted from one backward pass"
MAX_GRADIENT_SEQ_LEN = 128
"""Sequence length to which text is truncated for the backward pass."""
GRADIENT_TOKEN_BUDGET = 512
"""Examples are added to the backward pass until they total this many positions."""
REGIONS_PER_AXIS = 4
"""Parts into which each spatial axis of a convolution's output is divided. More of them miss
correlated errors, and fewer make the estimate noisy."""
NUM_SAVED_ACTIVATION_COPIES = 2
"""Tensors of the size of a layer's inputs and outputs that the backward pass stores."""
SAVED_BYTES_PER_CONV_OUTPUT = 16
"""Four float32 values: the output, its two quantization errors, and the activation after it."""


def select_gradient_inputs(examples: CalibrationData) -> list[ModelInputs]:
    """Return the truncated single-example batches (1, ...) used for the backward pass."""
    return examples.select_single_batches(MAX_GRADIENT_SEQ_LEN, GRADIENT_TOKEN_BUDGET)


def estimate_gradient_bytes_per_token(linears: Sequence[LinearRef], vocab_size: int) -> int:
    """Estimate the memory of a token's saved activations, quantization errors and logits."""
    num_features = sum(sum(linear.weight.shape) for linear in linears)
    return torch.float32.itemsize * (NUM_SAVED_ACTIVATION_COPIES * num_features + vocab_size)


def batch_token_sequences(
    inputs: Sequence[ModelInputs], max_tokens: int
) -> Iterator[tuple[ModelInputs, int]]:
    """Combine consecutive token sequences (1, N) of one length into batches (B, N).

    A batch has at most `max_tokens` tokens, but at least one sequence.

    Yields:
        Each batch, with the number of inputs that it combines.
    """
    for length, group in itertools.groupby(inputs, key=lambda item: item[INPUT_IDS_KEY].numel()):
        sequences = [item[INPUT_IDS_KEY] for item in group]
        for ids in torch.cat(sequences).split(max(1, max_tokens // length)):  # type: ignore[no-untyped-call]
            yield {INPUT_IDS_KEY: ids}, len(ids)


class GradientPass:
    """Backpropagates a random projection of a model's output, without parameter gradients.

    Args:
        model: Model to differentiate.
        linears: Linear layers of the model.
        forward: Runs the model on batched inputs (B, ...).
        seed: Seed of the random projections.
        scratch_dir: Where a streamed model's activations are stored for the backward pass.
        offloads: Whether to store them there even if the model is not streamed.

    Attributes:
        scale: Divides a sum of squared changes of the projections to give the mean error.
    """

    def __init__(
        self,
        model: nn.Module,
        linears: Sequence[LinearRef],
        forward: Callable[[ModelInputs], ForwardOutput],
        *,
        seed: int = 0,
        scratch_dir: Path | None = None,
        offloads: bool = False,
    ) -> None:
        self._model = model
        self._linears = linears
        self._forward = forward
        self._rng = torch.Generator().manual_seed(seed)
        self.scale = 0.0
        self._scratch_dir = scratch_dir
        self._offloads = offloads
        self._scratch: ScratchFile | None = None

    def backpropagate(
        self, inputs: ModelInputs, handler: MatmulHandler, num_examples: int = 1
    ) -> None:
        """Run the forward and backward pass.

        Args:
            inputs: Batched model arguments.
            handler: Registers hooks on the layer outputs.
            num_examples: Number of examples in the batch. Each gets the projection that it would
                get on its own.
        """
        trainable = [param for param in self._model.parameters() if param.requires_grad]
        for param in trainable:
            param.requires_grad_(False)
        try:
            with (
                torch.enable_grad(),
                self._offload_activations(),
                intercept_matmuls(self._model, self._linears, handler),
            ):
                output = self._forward(inputs)
                previous_scale = self.scale
                pairs = [(output.rows, self._sample_output_gradient(output, num_examples))]
                pairs += self._project_other_outputs(output, self.scale - previous_scale)
                torch.autograd.backward([rows for rows, _ in pairs], [grad for _, grad in pairs])
        finally:
            for param in trainable:
                param.requires_grad_(True)

    @contextlib.contextmanager
    def _offload_activations(self) -> Iterator[None]:
        """Save the activations to disk if needed, so that memory does not grow with depth."""
        is_streamed = any(isinstance(linear.tensor, LazyTensor) for linear in self._linears)
        if not (is_streamed or self._offloads):
            yield
            return
        with (
            contextlib.closing(ScratchFile(self._scratch_dir)) as self._scratch,
            torch.autograd.graph.saved_tensors_hooks(self._save, self._restore),
        ):
            yield

    def _save(self, tensor: Tensor) -> tuple[Tensor, bool]:
        """Return a tensor to keep for the backward pass, and whether it was written to disk."""
        is_kept = isinstance(tensor, LazyTensor) or tensor.numel() < MIN_OFFLOADED_NUMEL
        if self._scratch is None or is_kept or tensor.layout is not torch.strided:
            return tensor.detach(), False
        self._limit_fragmentation()
        return self._scratch.offload(tensor), True

    def _limit_fragmentation(self) -> None:
        """Release the activations that autograd's small nodes pin, as streaming does on reads."""
        if self._offloads:
            return_freed_memory()

    def _restore(self, saved: tuple[Tensor, bool]) -> Tensor:
        tensor, is_offloaded = saved
        if is_offloaded:
            self._limit_fragmentation()
        return materialize(tensor) if is_offloaded else tensor

    def _sample_output_gradient(self, output: ForwardOutput, num_examples: int) -> Tensor:
        """Return the gradient of a random projection with respect to `output.rows`."""
        if isinstance(output, LazyLogitsOutput):
            head = output.head
            values_RV = compute_head_logits(head, output.rows)
            for values_NV in values_RV.chunk(num_examples):  # in place, since logits are large
                values_NV.copy_(self._sample_direction(values_NV, output.kind))
            return compute_hidden_gradient(head, values_RV)
        if num_examples == 1:  # `torch.cat` would copy the logits
            return self._sample_direction(output.rows.detach(), output.kind)
        examples = output.rows.detach().chunk(num_examples)
        return torch.cat([self._sample_direction(values_NV, output.kind) for values_NV in examples])

    def _project_other_outputs(
        self, output: ForwardOutput, main_scale: float
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the rows of each further output and group of channels, with their gradients.

        They are weighted so that a negligible error counts as much as one of the main output.
        """
        parts = [x for x in list_other_outputs(output, output) if x.values.requires_grad]
        for part in (output, *parts):
            if part.shape is not None and part.values.numel():
                values = part.unflatten()
                channels = ChannelAccumulator()
                channels.add(values, values)
                for group in channels.find_groups():
                    selected = values.movedim(group.axis, -1)[..., group.channels]
                    parts.append(ForwardOutput("hidden states", selected))
        for part in parts:
            rows_RV = part.rows.detach()
            if part.kind != "classes":
                rows_RV = rows_RV.nan_to_num(0, 0, 0)
            direction_RV, scale = self._sample_projection(rows_RV, part.kind)
            if scale:
                ratio = _estimate_negligible_error(output) / _estimate_negligible_error(part)
                yield part.rows, direction_RV * (ratio * main_scale / scale) ** 0.5

    def _sample_direction(self, reference_RV: Tensor, kind: OutputKind) -> Tensor:
        """Sample the vector (R, V) onto which the main output is projected."""
        direction_RV, scale = self._sample_projection(reference_RV, kind)
        self.scale += scale
        return direction_RV

    def _sample_projection(self, reference_RV: Tensor, kind: OutputKind) -> tuple[Tensor, float]:
        """Return a random vector (R, V), and the divisor that turns its changes into the error."""
        random_RV = torch.randn(reference_RV.shape, generator=self._rng).to(reference_RV.device)
        if kind == "hidden states":
            return random_RV, float(reference_RV.square().sum())
        if kind == "scores":
            return random_RV, reference_RV.numel()
        # KL = dz F dz / 2, averaged over the positions
        return sample_fisher_noise(reference_RV, random_RV), 2 * len(reference_RV)


class SensitivityEstimator(GradientPass):
    """Estimates each linear layer's sensitivity to quantization from gradients.

    Args:
        model: Model to differentiate.
        linears: Linear layers of the model.
        forward: Runs the model on batched inputs (B, ...).
        scheme: Quantization scheme to evaluate; it must not need calibration.
        outliers: Indices (K,) of each layer's outlier features. If given, the same pass also
            evaluates bitsandbytes, which is w8a8 without rounding the inputs of these features.
        weights: Int8 weights to share with other passes. Default: keep none.
        seed: Seed of the random projections.
        scratch_dir: Where a streamed model's activations are stored for the backward pass.
        offloads: Whether to store them there even if the model is not streamed.
    """

    def __init__(
        self,
        model: nn.Module,
        linears: Sequence[LinearRef],
        forward: Callable[[ModelInputs], ForwardOutput],
        *,
        scheme: str = W8A8.name,
        outliers: Mapping[str, Tensor] | None = None,
        weights: Int8WeightCache | None = None,
        seed: int = 0,
        scratch_dir: Path | None = None,
        offloads: bool = False,
    ) -> None:
        super().__init__(
            model, linears, forward, seed=seed, scratch_dir=scratch_dir, offloads=offloads
        )
        self._scheme = scheme
        self._outliers = outliers or {}
        self._weights = weights or Int8WeightCache()
        # By layer, the sum of (g_t . e_t)^2 under the scheme and under bitsandbytes
        self._sums = {linear.name: np.zeros(2) for linear in linears}
        # g_t . e_t in this batch, by layer and number of tokens: only calls that match are summed
        self._changes: dict[tuple[str, int], Tensor] = {}

    def add(self, inputs: ModelInputs, num_examples: int = 1) -> None:
        """Run the forward and backward pass on a batch of examples."""
        self._changes = {}
        self.backpropagate(inputs, self._register_error_hook, num_examples)
        for (name, _), changes_SR in self._changes.items():
            # If bitsandbytes does not differ, S is 1 and the sum is broadcast to both entries.
            self._sums[name] += changes_SR.square().sum(1).tolist()

    def compute_scores(self, *, bitsandbytes: bool = False) -> dict[str, float]:
        """Return the predicted end-to-end error of quantizing each layer on its own.

        Returns:
            Error by layer name: KL divergence in nats per position for logits, relative squared
            error for hidden states, or mean squared error for scores.
        """
        index = 1 if bitsandbytes else 0
        return {name: float(totals[index]) / self.scale for name, totals in self._sums.items()}

    def _register_error_hook(self, product: MatmulCall) -> Tensor:
        """Compute a layer's output error e, and record g . e when its gradient g arrives."""
        y = product.exact()
        if not len(product.inputs):
            return y
        linear = product.linear  # the hook must not keep the call's input alive
        name = linear.name
        with torch.no_grad():
            w_OI = load_unless_chunked(product.linear.weight).float()
            # The rounding error of a 16-bit output would be as large as the quantization error.
            exact = y
            if y.dtype != torch.float32:
                exact = product.shaped(product.inputs.map_rows(lambda x_TI: x_TI @ w_OI.T))
            outputs = self._simulate(name, product.inputs, w_OI)
            errors = [self._save(product.shaped(y_RO).sub_(exact)) for y_RO in outputs]

        def accumulate(gradient: Tensor) -> None:
            changes_SR = torch.stack(
                [sum_by_token(gradient * self._restore(error), linear) for error in errors]
            )
            key = (name, changes_SR.shape[1])
            previous_SR = self._changes.get(key)
            self._changes[key] = changes_SR if previous_SR is None else previous_SR + changes_SR

        return watch_gradient(y, accumulate)

    def _simulate(self, name: str, inputs: LayerInput, w_OI: Tensor) -> list[Tensor]:
        """Return the output (R, O) under the scheme, and under bitsandbytes if that differs."""
        if self._scheme != W8A8.name or isinstance(inputs, ConvPatches):
            return [simulate_uncalibrated(self._scheme, inputs, materialize(w_OI))]
        weight = self._weights.quantize(name, w_OI)
        outliers_K = self._outliers.get(name)
        if outliers_K is None or not len(outliers_K):
            return [inputs.map_rows(weight.matmul)]

        def multiply_as_bitsandbytes(x_TI: Tensor) -> Tensor:
            inliers_TO = weight.matmul(x_TI.index_fill(1, outliers_K, 0.0))
            return weight.add_outlier_matmul_(inliers_TO, x_TI, outliers_K)

        return [inputs.map_rows(weight.matmul), inputs.map_rows(multiply_as_bitsandbytes)]


def _estimate_negligible_error(output: ForwardOutput) -> float:
    if output.kind != "scores":
        return NEGLIGIBLE_KL if output.kind == "classes" else NEGLIGIBLE_RELATIVE_ERROR
    rows_RV = output.rows.detach()
    spread = rows_RV.std(dim=0).mean() if len(rows_RV) > 1 else rows_RV.abs().mean()
    return NEGLIGIBLE_RELATIVE_ERROR * float(spread) ** 2


def sum_by_token(changes: Tensor, linear: LinearRef) -> Tensor:
    """Sum values in the shape of a layer's output over each group whose errors are correlated."""
    if not linear.is_convolution:
        return changes.flatten(0, -2).sum(dim=1)
    num_spatial_dims = linear.tensor.dim() - 2
    sums = changes.sum(dim=-1 - num_spatial_dims)
    for dim in range(-num_spatial_dims, 0):
        regions = sums.chunk(REGIONS_PER_AXIS, dim)
        sums = torch.stack([region.sum(dim) for region in regions], dim)
    return sums.flatten()


def watch_gradient(y: Tensor, hook: Callable[[Tensor], None]) -> Tensor:
    """Return a tensor with the values of `y` that passes its gradient to a hook."""
    if not y.requires_grad:  # first layer: nothing upstream requires gradients
        # As a leaf, `y` would be stored with its gradient, and could not be modified in place.
        y = y + y.new_zeros((), requires_grad=True)
    y.register_hook(hook)  # type: ignore[no-untyped-call]
    return y


def sample_fisher_noise(logits_RV: Tensor, random_RV: Tensor) -> Tensor:
    """Transform white noise (R, V) to have covariance diag(p) - p p^T in each row.

    Args:
        logits_RV: (R, V) logits of the probabilities p.
        random_RV: (R, V) independent noise with mean 0 and variance 1.
    """
    p_RV = logits_RV.softmax(dim=1)
    # u - p sum(u) with u = sqrt(p) * random, in place because logits are large
    noise_RV = p_RV.sqrt().mul_(random_RV)
    return noise_RV.sub_(p_RV.mul_(noise_RV.sum(dim=1, keepdim=True)))
