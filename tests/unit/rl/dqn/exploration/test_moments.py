"""Tests for exponential moving statistics against explicit weighted sums."""

import json

import numpy as np
import pytest

from mlscale.rl.dqn.exploration.moments import EmaMeanStd

DECAY = 0.97


def make_batches(num: int, num_features: int = 3) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    scale = np.arange(1, num_features + 1)
    return [(5 + scale * rng.normal(size=(16, num_features))).astype("f4") for _ in range(num)]


def compute_ema(data: list[np.ndarray]) -> EmaMeanStd:
    moments = EmaMeanStd(data[0].shape[1], DECAY)
    for batch in data:
        moments = moments.with_batch(batch)
    return moments


def test_ema_after_one_batch_equals_batch_statistics() -> None:
    (x,) = make_batches(1)
    moments = compute_ema([x])
    np.testing.assert_allclose(moments.mean, x.mean(0), rtol=1e-6)
    np.testing.assert_allclose(moments.std, x.std(0), rtol=1e-5)
    assert moments.root_mean_square == pytest.approx(np.sqrt(np.square(x).mean()), rel=1e-6)
    assert moments.num_added == 1


def test_ema_weights_batches_by_exponential_decay() -> None:
    data = make_batches(30)
    weights = DECAY ** np.arange(30)[::-1]
    weights /= weights.sum()
    means = np.einsum("n,nbd->d", weights, data) / 16
    squares = np.einsum("n,nbd->d", weights, np.square(data)) / 16
    moments = compute_ema(data)
    np.testing.assert_allclose(moments.mean, means, rtol=1e-5)
    np.testing.assert_allclose(moments.std, np.sqrt(squares - means**2), rtol=1e-4)


def test_ema_std_of_constant_feature_has_positive_lower_bound() -> None:
    x = np.zeros((8, 2), np.float32)
    x[:, 0] = [3, -3] * 4
    # Variances are 9 and 0; the root of their mean is 2.12, and a tenth of that is 0.212.
    assert compute_ema([x]).std.tolist() == pytest.approx([3, 0.212132])
    assert (compute_ema([np.ones((8, 2), np.float32)]).std > 0).all()


def test_ema_is_zero_before_first_batch() -> None:
    fresh = EmaMeanStd(2, DECAY)
    assert fresh.mean.tolist() == [0, 0]
    assert fresh.root_mean_square == 0
    assert fresh.num_added == 0


def test_ema_with_batch_does_not_mutate_original() -> None:
    before = compute_ema(make_batches(2))
    mean = before.mean.copy()
    before.with_batch(make_batches(1)[0] + 100)
    np.testing.assert_array_equal(before.mean, mean)


def test_ema_state_dict_round_trips_through_json() -> None:
    moments, more = compute_ema(make_batches(5)), make_batches(1)[0]
    other = EmaMeanStd.from_state_dict(json.loads(json.dumps(moments.state_dict())))
    for original, restored in (
        (moments, other),
        (moments.with_batch(more), other.with_batch(more)),
    ):
        np.testing.assert_array_equal(original.mean, restored.mean)
        np.testing.assert_array_equal(original.std, restored.std)
        assert original.root_mean_square == restored.root_mean_square
        assert original.num_added == restored.num_added
