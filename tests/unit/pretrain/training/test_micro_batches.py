"""The default size of a micro-batch on a GPU."""

import pytest

from mlscale.pretrain.memory import EncoderSize, choose_micro_tokens
from mlscale.pretrain.training.config import RunConfig


# A token of the scale `high` takes 258 kB in bfloat16, and its model and optimizer 1.6 GB.
@pytest.mark.parametrize(
    ("gpu_gb", "dtype", "expected"),
    [
        (4, "float32", 8_192),
        (24, "bfloat16", 16_384),
        (40, "bfloat16", 32_768),
        (40, "float32", 16_384),
        (1_000, "bfloat16", 65_536),
    ],
)
def test_choose_micro_tokens_fills_a_quarter_of_the_memory(gpu_gb, dtype, expected):
    size = EncoderSize.from_scale("high", 16_000)
    assert choose_micro_tokens(RunConfig(), size, dtype, gpu_gb * 10**9) == expected


def test_choose_micro_tokens_keeps_the_default_for_a_model_of_unknown_size():
    config = RunConfig(init_from="model")
    assert choose_micro_tokens(config, EncoderSize(10**6, 0, 0), "float32", 10**11) == 4_096
