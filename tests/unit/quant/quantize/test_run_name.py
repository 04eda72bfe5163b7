"""The default name of a `quant quantize` run directory."""

from pathlib import Path

import pytest

from mlscale.commands.registry import get_command
from mlscale.quant.quantize.config import QuantizeConfig


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({}, "model.pt-w8a8"),
        ({"target_mb": 120.0}, "model.pt-120mb"),
        ({"target_kl": 0.05}, "model.pt-0.05kl"),
        ({"format": "gguf", "target_bpw": 4.5}, "model.pt-4.5bpw-gguf"),
        ({"format": "gguf", "gguf_type": "Q4_K", "scheme": "gptq"}, "model.pt-Q4_K-gguf"),
    ],
)
def test_run_is_named_after_option_that_selects_precision(options, name) -> None:
    config = QuantizeConfig(ckpt=Path("model.pt"), **options)
    assert get_command("quant.quantize").label(config) == name
