"""Batch sizes that follow a measurement: gradient noise, SimiGrad and its kin.

Source work: Qin et al. 2021 (NeurIPS), SimiGrad, of which the abstract and the released code are
used and no table is quoted. Other sources are named beside what they gave.

- `loop.Batching`: adaptive batches in any torch training loop.
- `noise.GradientNoise`: the measurement alone.
- `hf_trainer.BatchingTrainer`: the same in a Trainer of transformers.
"""

from typing import TYPE_CHECKING

from mlscale.core.lazy import lazy_exports

__all__ = ["Batching", "BatchingTrainer", "GradientNoise", "accelerated"]

if TYPE_CHECKING:
    from mlscale.batching.hf_trainer import BatchingTrainer
    from mlscale.batching.loop import Batching, accelerated
    from mlscale.batching.noise import GradientNoise
else:
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {
            "mlscale.batching.hf_trainer": ["BatchingTrainer"],
            "mlscale.batching.loop": ["Batching", "accelerated"],
            "mlscale.batching.noise": ["GradientNoise"],
        },
    )
