"""What a step has, and what is masked in it."""

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.pretrain.data.steps import DocumentSampler, apply_mlm_masking


def test_each_pass_has_every_document_once_in_steps_of_equal_text() -> None:
    chars_D = np.random.default_rng(0).integers(1, 100, 500)
    order = DocumentSampler(chars_D, 1_000, seed=1)
    for epoch in range(2):
        steps = range(epoch * order.steps_per_epoch, (epoch + 1) * order.steps_per_epoch)
        found = [order.documents(step) for step in steps]
        assert sorted(np.concatenate(found).tolist()) == list(range(500))
        sizes = [int(chars_D[documents].sum()) for documents in found]
        assert max(sizes) - min(sizes) < 200  # a document at each end
    assert order.steps_per_epoch == round(chars_D.sum() / 1_000)


def test_a_step_follows_from_its_number_and_the_seed() -> None:
    chars_D = np.full(100, 10)
    one, other = DocumentSampler(chars_D, 100, seed=1), DocumentSampler(chars_D, 100, seed=1)
    expected = [one.documents(step).tolist() for step in range(20)]
    assert [len(documents) for documents in expected] == [10] * 20
    assert [other.documents(step).tolist() for step in reversed(range(20))] == expected[::-1]
    assert DocumentSampler(chars_D, 100, seed=2).documents(0).tolist() != expected[0]
    assert expected[0] != expected[10]


def test_less_text_than_a_batch_is_refused() -> None:
    with pytest.raises(UserError, match="90 characters to train on, less than one batch of 100"):
        DocumentSampler(np.full(9, 10), 100, seed=0)


def test_eight_in_ten_are_masked_one_swapped_and_one_left() -> None:
    ids_N = np.full(100_000, 7)
    chosen_N = np.arange(100_000) % 2 == 0
    text_ids = np.array([20, 21])
    read_N = apply_mlm_masking(ids_N, chosen_N, np.random.default_rng(0), mask=4, text_ids=text_ids)
    assert (read_N[~chosen_N] == 7).all()
    shares = [float((read_N[chosen_N] == one).mean()) for one in (4, 7, 20, 21)]
    np.testing.assert_allclose(shares, [0.8, 0.1, 0.05, 0.05], atol=0.01)
