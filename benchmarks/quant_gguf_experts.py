"""Compare ways to calibrate the experts of a GGUF file, on the first blocks of a pretrained model.

    python benchmarks/quant_gguf_experts.py [--model ID] [--blocks 6] [--sequences 16]

Every variant encodes the linear layers of those blocks as Q3_K, and leaves the rest unquantized.
The KL divergence is measured in PyTorch on Python's language reference and on Spanish quotations,
neither of which `quant_gguf.py` uses. The 95% bootstrap intervals resample spans of 32 tokens.
"""

from __future__ import annotations

import argparse
import contextlib
import tempfile
from collections import Counter
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any
from unittest import mock

import torch
from helpers.tiny_inputs import write_tiny_model
from helpers.tiny_mode import IS_TINY, parse_arguments
from text_corpus import read_package

from mlscale.core.runs.run import Run
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.gguf import statistics
from mlscale.quant.quantize.gguf.experts import ExpertInputs
from mlscale.quant.quantize.gguf.matrices import Piece
from mlscale.quant.quantize.gguf.statistics import iter_hessian_factors
from mlscale.quant.quantize.gguf.weights import Weight, list_weights, use_weights
from mlscale.quant.quantize.unfuse import unfuse_experts
from mlscale.quant.schemes import gptq
from mlscale.quant.schemes.ggml.block_types import BLOCK_TYPES
from mlscale.quant.schemes.ggml.encode import encode_matrix

SEQ_LEN = 64 if IS_TINY else 512
NUM_HELD_OUT = 2
SPAN = 32
SPANISH = ("fortunes-es", ("usr/share/games/fortunes/es/sabiduria.fortunes",))


def quantize(prober: Prober, originals: dict[Weight, torch.Tensor]) -> dict[Weight, torch.Tensor]:
    """Encode the original weights with the Hessians of the model's current weights."""
    decoded = {}
    for weight, factor, _ in iter_hessian_factors(
        prober, list(originals), prober.list_batches(), None
    ):
        packed = encode_matrix(originals[weight], BLOCK_TYPES["Q3_K"], factor)
        decoded[weight] = Piece(weight, range(len(packed)), range(len(packed))).decode(
            "Q3_K", packed
        )
    return decoded


class RouterWeightedInputs(ExpertInputs):
    """Multiplies each input of an expert by its routing weight."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._totals: Counter[str] = Counter()
        self._sums: Counter[str] = Counter()

    def count_rows(self, product: Any) -> None:
        """Also sum the outer products of an expert's weighted inputs."""
        super().count_rows(product)
        linear = product.linear
        if linear.expert is None:
            return
        weights = self._weights[self._indices == int(linear.expert.rpartition(".")[2])]
        self._totals[linear.name] += weights.square().sum()
        rows = product.x.flatten(0, -2) * weights[:, None]
        self._sums[linear.name] += rows.T @ rows

    def compute_mean(self, linear: Any, hessian: Any) -> Any:
        """Normalize the weights of an expert's tokens to a mean square of 1."""
        if hessian is not None:
            hessian = self._sums[linear.name] * (
                self.counts[linear.name] / self._totals[linear.name]
            )
        return super().compute_mean(linear, hessian)

    def _sample(self, module: Any, args: Any, kwargs: Any) -> None:
        _, self._indices, self._weights = args
        super()._sample(module, args, kwargs)


def write_tiny_moe() -> Path:
    """Save a random mixture-of-experts model, and return its directory."""
    return Path(write_tiny_model("granitemoe", num_local_experts=3, num_experts_per_tok=2))


@torch.no_grad()
def main() -> None:
    """Print the KL divergence of each variant, and its ratio to that of the default."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", type=Path, default="ibm-granite/granite-3.1-1b-a400m-instruct")
    parser.add_argument("--blocks", type=int, default=6)
    parser.add_argument("--sequences", type=int, default=16)
    args = parse_arguments(parser, model=write_tiny_moe, blocks=1, sequences=2)
    config = QuantizeConfig(ckpt=args.model, num_sequences=args.sequences, seq_len=SEQ_LEN)
    checkpoint = read_checkpoint(config, Run("quant.quantize", config))
    unfuse_experts(model := checkpoint.model)
    prober = Prober(model, load_calibration_data(config, checkpoint, mixed=True))
    prefixes = tuple(f"{name}." for name in prober.wiring.blocks[: args.blocks])
    originals = {
        w: w.values for name, w in list_weights(model).items() if name.startswith(prefixes)
    }
    with tempfile.TemporaryDirectory() as directory:
        texts = {
            "English": topics["types"],
            "Spanish": read_package(*SPANISH, Path(directory)).decode(),
        }
    rows = [checkpoint.tokenizer(" ".join(text.split())).input_ids for text in texts.values()]
    ids = torch.tensor([row[: NUM_HELD_OUT * SEQ_LEN] for row in rows]).view(-1, SEQ_LEN)
    reference, default = model(ids).logits.log_softmax(-1), quantize(prober, originals)
    variants = {
        "default": contextlib.nullcontext(),
        "damping of 0.4": mock.patch.object(gptq, "RELATIVE_DAMPING", 0.4),
        "inputs from quantized blocks": use_weights(default),
        "routing weights": mock.patch.object(statistics, "ExpertInputs", RouterWeightedInputs),
    }
    num_spans, errors = NUM_HELD_OUT * SEQ_LEN // SPAN, {}
    samples = torch.randint(num_spans, (2000, num_spans), generator=torch.manual_seed(0))
    for name, context in variants.items():
        with context:
            weights = default if name == "default" else quantize(prober, originals)
        with use_weights(weights):
            kl = (reference.exp() * (reference - model(ids).logits.log_softmax(-1))).sum(-1)
        errors[name] = kl.view(len(texts), num_spans, SPAN).mean(2)
        for language, ours, base in zip(texts, errors[name], errors["default"], strict=True):
            ratios = ours[samples].mean(1) / base[samples].mean(1)
            interval = f"{ratios.quantile(0.025):.2f} to {ratios.quantile(0.975):.2f}"
            ratio = f"ratio {ours.mean() / base.mean():.2f} ({interval})"
            print(f"{name}, {language}: KL {ours.mean():.4f}, {ratio}", flush=True)


if __name__ == "__main__":
    main()
