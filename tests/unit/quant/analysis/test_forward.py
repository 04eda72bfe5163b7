"""Tests for probing randomly initialized image and audio models."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from transformers import (
    DetrConfig,
    DetrForObjectDetection,
    Dinov2Config,
    Dinov2Model,
    Gemma2Config,
    Gemma2ForCausalLM,
    ResNetConfig,
    ResNetForImageClassification,
    ResNetModel,
    ViTConfig,
    ViTForImageClassification,
    Wav2Vec2Config,
    Wav2Vec2ForCTC,
    WhisperConfig,
    WhisperForConditionalGeneration,
)

from mlscale.core.data.source import DataSource
from mlscale.core.training.logit_transform import LogitTransform
from mlscale.quant.analysis.calibration import calibrate
from mlscale.quant.analysis.forward import ForwardOutput, find_lm_head
from mlscale.quant.analysis.gradients import estimate_sensitivity
from mlscale.quant.analysis.measurement import measure_schemes
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import CalibrationData

SOURCE = DataSource(name="noise", origin="", version="", license="", sha256="", hashed="")
VIT_SIZES: dict[str, Any] = {
    "hidden_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "image_size": 32,
    "patch_size": 8,
}
RESNET_CONFIG = ResNetConfig(
    embedding_size=8,
    hidden_sizes=[8, 24],
    depths=[1, 1],
    layer_type="basic",
    out_features=["stage2"],
    num_labels=5,
)


OUTPUT_WIDTHS = {
    "vit": 5,
    "dinov2": 32,
    "resnet": 5,
    "resnet without a head": 24,
    "detr": 4,
    "whisper": 60,
    "wav2vec2": 20,
}
"""Size of each model's last output dimension."""


def build_model(name: str) -> Any:
    torch.manual_seed(0)
    if name == "detr":
        config = DetrConfig(
            use_timm_backbone=False,
            use_pretrained_backbone=False,
            backbone=None,
            backbone_config=RESNET_CONFIG,
            d_model=32,
            encoder_layers=1,
            decoder_layers=1,
            encoder_attention_heads=4,
            decoder_attention_heads=4,
            encoder_ffn_dim=32,
            decoder_ffn_dim=32,
            num_queries=6,
            num_labels=3,
        )
        return DetrForObjectDetection(config)
    if name == "whisper":
        config = WhisperConfig(
            vocab_size=60,
            d_model=32,
            encoder_layers=1,
            decoder_layers=1,
            num_mel_bins=8,
            encoder_attention_heads=4,
            decoder_attention_heads=4,
            encoder_ffn_dim=32,
            decoder_ffn_dim=32,
            max_source_positions=20,
            pad_token_id=0,
            bos_token_id=1,
            eos_token_id=2,
            decoder_start_token_id=3,
            suppress_tokens=None,
        )
        return WhisperForConditionalGeneration(config)
    if name == "wav2vec2":
        sizes = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 4}
        waves = {"conv_dim": [8] * 7, "num_conv_pos_embeddings": 16}
        return Wav2Vec2ForCTC(Wav2Vec2Config(**sizes, **waves, intermediate_size=32, vocab_size=20))
    makers: dict[str, Any] = {
        "vit": lambda: ViTForImageClassification(ViTConfig(**VIT_SIZES, num_labels=5)),
        "dinov2": lambda: Dinov2Model(Dinov2Config(**VIT_SIZES)),
        "resnet": lambda: ResNetForImageClassification(RESNET_CONFIG),
        "resnet without a head": lambda: ResNetModel(RESNET_CONFIG),
    }
    return makers[name]()


@pytest.mark.parametrize(
    ("name", "kind", "measure"),
    [
        ("vit", "classes", "kl"),
        ("dinov2", "hidden states", "hidden_sqnr_db"),
        ("resnet", "classes", "kl"),
        ("resnet without a head", "hidden states", "hidden_cosine"),
        ("detr", "classes", "kl"),
        ("whisper", "words", "perplexity"),
        ("wav2vec2", "classes", "kl"),
    ],
)
def test_prober_measures_image_and_audio_models(name: str, kind: str, measure: str) -> None:
    rng = torch.Generator().manual_seed(0)
    inputs: dict[str, torch.Tensor] = {"pixel_values": torch.randn(3, 32, 32, generator=rng)}
    targets: tuple[torch.Tensor, ...] = ()
    if name == "whisper":
        ids = torch.tensor([3, 5, 6, 7])
        inputs = {"input_features": torch.randn(8, 40, generator=rng), "decoder_input_ids": ids}
        targets = (torch.tensor([5, 6, 7, 2]),)
    if name == "wav2vec2":
        inputs = {"input_values": torch.randn(4000, generator=rng)}
    examples = CalibrationData(inputs=(inputs,), targets=targets, source=SOURCE, kind="images")
    prober = Prober(build_model(name).eval(), examples)
    assert prober.kind == kind
    with torch.inference_mode():
        values = prober.forward({key: tensor[None] for key, tensor in inputs.items()}).values
    assert values.shape[-1] == OUTPUT_WIDTHS[name]
    assert prober.coverage.covered_weights > prober.coverage.unsupported_weights
    calibration = calibrate(prober)
    outputs, whole = measure_schemes(prober, calibration, schemes=("w8a8",), end_to_end=("w8a8",))
    row = whole["w8a8"].row()
    assert row[measure] is not None
    assert row["quantization_error"] > 0
    measured = [stats.db()["w8a8"] for stats in outputs.by_name.values() if stats.noise]
    assert len(measured) > 0.5 * len(prober.linears)
    predicted = estimate_sensitivity(prober)
    assert any(value > 0 for value in predicted.values())


@pytest.mark.parametrize(
    ("process", "expected"),
    [
        (lambda logits: logits / 8, LogitTransform(scale=0.125)),
        (lambda logits: 30 * (logits / 30).tanh(), LogitTransform(cap=30)),
        (lambda logits: 2 * (logits / 8).tanh(), LogitTransform(scale=0.25, cap=2)),
        (lambda logits: (logits / 8).clamp(-5, 5), None),
        (lambda logits: (logits / 8).clamp(min=-5), None),  # linear on the sample
        (lambda logits: logits[..., :-1], None),
    ],
)
def test_find_lm_head_measures_transform_without_config(process, expected):
    torch.manual_seed(0)
    head = torch.nn.Linear(4, 50)
    model = SimpleNamespace(get_output_embeddings=lambda: head)

    def forward(inputs):
        return ForwardOutput("words", process(head(inputs["hidden"])))

    result = find_lm_head(model, forward, {"hidden": torch.randn(1, 3, 4)})
    assert result == (None if expected is None else (head, expected))


@pytest.mark.parametrize(("cap", "shift", "width"), [(None, 0, 16), (0.1, 0, 16), (0.1, 1, 99)])
def test_lazy_logits_forward_defers_lm_head_unless_post_processing_is_unknown(cap, shift, width):
    torch.manual_seed(0)
    config = Gemma2Config(
        vocab_size=99,
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=1,
        head_dim=4,
        final_logit_softcapping=cap,
    )
    model, ids = Gemma2ForCausalLM(config).eval(), torch.randint(3, 99, (3, 7))
    examples = CalibrationData(
        inputs=tuple({"input_ids": ids_N} for ids_N in ids), source=SOURCE, kind="ids"
    )
    model.register_forward_hook(lambda _, __, out: setattr(out, "logits", out.logits + shift))
    prober, head_calls = Prober(model, examples), []
    with torch.inference_mode():
        with model.lm_head.register_forward_hook(lambda *_: head_calls.append(1)):
            lean = prober.lazy_logits_forward({"input_ids": ids})
        expected = model(ids).logits
    assert len(head_calls) == shift
    assert lean.values.shape == (3, 7, width)
    torch.testing.assert_close(torch.stack([lean.get_example(n) for n in range(3)]), expected)
