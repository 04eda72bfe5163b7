"""Calibration tokens sampled from a causal language model, for checkpoints without a tokenizer.

They follow the distribution that the model learned, so its activations resemble those on real
text much more closely than on uniformly random tokens.

Shape letters: B sequences; N positions.
"""

from __future__ import annotations

from typing import Any

import torch
from transformers import GenerationConfig

from mlscale.core.data.source import DataSource, hash_arrays
from mlscale.core.reporter import Reporter, SilentReporter
from mlscale.core.transformers_models import quiet_transformers
from mlscale.quant.calibration.examples import INPUT_IDS_KEY, CalibrationData

CAUSAL_LM_SUFFIXES = ("ForCausalLM", "LMHeadModel")
SAMPLING_BATCH_SIZE = 32
SAMPLED_TOKENS_NOTE = (
    "no tokenizer was found, so the model runs on tokens sampled from its own predictions; "
    "pass --tokenizer HUB_ID_OR_DIR to use real text"
)


def is_causal_lm(model: Any) -> bool:
    """Return whether a model is a causal language model."""
    return type(model).__name__.endswith(CAUSAL_LM_SUFFIXES) and hasattr(model, "generate")


def sample_sequences(
    model: Any, num_sequences: int, length: int, *, seed: int, reporter: Reporter | None = None
) -> CalibrationData | None:
    """Sample sequences at temperature 1; None if generation fails, e.g. on non-finite logits."""
    vocab_size = model.get_input_embeddings().num_embeddings
    bos_id = getattr(model.config, "bos_token_id", None)
    original = model.generation_config
    model.generation_config = GenerationConfig()  # type: ignore[no-untyped-call]
    try:
        with torch.random.fork_rng(devices=[]), quiet_transformers():
            torch.manual_seed(seed)
            first_B1 = torch.randint(vocab_size, (num_sequences, 1))
            if isinstance(bos_id, int) and 0 <= bos_id < vocab_size:
                first_B1.fill_(bos_id)
            ids_BN = torch.cat(
                [
                    _generate(model, ids, length, reporter or SilentReporter())
                    for ids in torch.split(first_B1, SAMPLING_BATCH_SIZE)
                ]
            )
    except (AttributeError, IndexError, RuntimeError, TypeError, ValueError):
        return None
    finally:
        model.generation_config = original
    source = DataSource(
        name="sampled tokens",
        origin=f"the model's own predictions at temperature 1, seed {seed}",
        version="",
        licence="",
        sha256=hash_arrays([ids_BN.numpy()]),
        hashed="type, shape and bytes of the array",
    )
    inputs = tuple({INPUT_IDS_KEY: ids_N} for ids_N in ids_BN)
    return CalibrationData(
        inputs=inputs, source=source, kind="sampled", notes=(SAMPLED_TOKENS_NOTE,)
    )


def _generate(model: Any, first_B1: torch.Tensor, length: int, reporter: Reporter) -> torch.Tensor:
    """Sample sequences (B, N) of `length` tokens from start tokens, continuing past EOS."""

    def report_progress(ids_BN: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
        reporter.progress(ids_BN.shape[1] + 1, length, "sampling tokens")
        return logits

    ids_BN: torch.Tensor = model.generate(
        first_B1,
        attention_mask=torch.ones_like(first_B1),
        do_sample=True,
        top_k=0,
        max_new_tokens=length - 1,
        use_cache=True,
        logits_processor=[report_progress],
    )
    return ids_BN
