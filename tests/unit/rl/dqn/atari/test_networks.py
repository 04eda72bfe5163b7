"""Tests for the Atari Q-networks: parameter counts, dtypes and initialization."""

import pytest
import torch

from mlscale.rl.dqn.atari.networks import ENCODER_SPECS, FeatureExtractor, make_atari_q_network


def make_frames(num: int = 3) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randint(0, 256, (num, 4, 84, 84), dtype=torch.uint8, generator=generator)


@pytest.mark.parametrize(
    ("kind", "num_weights"),
    [
        # Convolutions have c_out (c_in k k + 1) parameters, linear layers out (in + 1).
        ("nature", 32 * 257 + 64 * 513 + 64 * 577 + 512 * 3_137 + 18 * 513),
        ("small", 16 * 257 + 32 * 257 + 32 * 289 + 256 * 1_569 + 18 * 257),
        (
            "impala",
            (16 * 37 + 4 * 16 * 145)
            + (32 * 145 + 4 * 32 * 289)
            + (32 * 289 + 4 * 32 * 289)
            + 256 * (32 * 121 + 1)
            + 18 * 257,
        ),
    ],
)
def test_network_parameter_counts_match_papers(kind: str, num_weights: int) -> None:
    network = make_atari_q_network(kind, 18)
    assert sum(parameter.numel() for parameter in network.parameters()) == num_weights
    assert network(make_frames()).shape == (3, 18)
    assert network.features(make_frames()).shape == (3, ENCODER_SPECS[kind].num_features)


def test_network_scales_frames_to_unit_range() -> None:
    network = make_atari_q_network("small", 6)
    scaled = network.head(network.encoder(make_frames().float() / 255))
    torch.testing.assert_close(network(make_frames()), scaled)


def test_bfloat16_network_rounds_features_but_not_head() -> None:
    exact, rounded = (
        make_atari_q_network("small", 6),
        make_atari_q_network("small", 6, bfloat16=True),
    )
    values_NA = rounded(make_frames())
    assert values_NA.dtype == torch.float32
    torch.testing.assert_close(values_NA, exact(make_frames()), atol=0.02, rtol=0.05)
    assert not torch.equal(values_NA, exact(make_frames()))
    features_ND = rounded.features(make_frames())
    assert torch.equal(features_ND, features_ND.bfloat16().float())
    assert torch.equal(values_NA, rounded.head(features_ND))


@pytest.mark.parametrize(
    ("kind", "bfloat16", "grad_enabled", "channels_last"),
    [
        ("nature", False, True, True),
        ("nature", False, False, False),
        ("nature", True, True, False),
        ("impala", True, False, True),
    ],
)
def test_network_selects_memory_format_by_dtype_and_grad_mode(
    kind: str, bfloat16: bool, grad_enabled: bool, channels_last: bool
) -> None:
    network = make_atari_q_network(kind, 6, bfloat16=bfloat16)
    seen = []
    network.encoder.register_forward_pre_hook(lambda _encoder, inputs: seen.append(*inputs))
    with torch.set_grad_enabled(grad_enabled):
        network(make_frames())
    assert seen[0].is_contiguous(memory_format=torch.channels_last) == channels_last


def test_network_gradients_do_not_depend_on_memory_format() -> None:
    network = make_atari_q_network("impala", 6)
    weights = list(network.parameters())
    scaled = network.encoder(make_frames().float() / 255)
    expected = torch.autograd.grad(network.head(scaled).sum(), weights)
    gradients = torch.autograd.grad(network(make_frames()).sum(), weights)
    torch.testing.assert_close(gradients, expected, rtol=1e-3, atol=1e-4)


def test_network_init_is_seeded_and_preserves_global_rng() -> None:
    torch.manual_seed(5)
    expected = torch.rand(1)
    torch.manual_seed(5)
    first, again, other = (make_atari_q_network("small", 4, seed) for seed in (1, 1, 2))
    assert torch.equal(torch.rand(1), expected)
    assert torch.equal(first(make_frames()), again(make_frames()))
    assert not torch.equal(first(make_frames()), other(make_frames()))


def test_dueling_network_mean_q_value_equals_state_value() -> None:
    network = make_atari_q_network("small", 5, head="dueling")
    values_NA = network(make_frames())
    features_ND = network.features(make_frames())
    state_N1 = network.head.value(features_ND)
    torch.testing.assert_close(values_NA.mean(dim=1, keepdim=True), state_N1)


def test_feature_extractor_uses_float32_for_bfloat16_network() -> None:
    exact, rounded = (
        make_atari_q_network("small", 6),
        make_atari_q_network("small", 6, bfloat16=True),
    )
    latents_ND = FeatureExtractor(rounded).encode(make_frames())
    assert not latents_ND.requires_grad
    torch.testing.assert_close(latents_ND, exact.features(make_frames()), rtol=1e-4, atol=1e-6)
    assert not torch.equal(latents_ND, latents_ND.bfloat16().float())
