"""Document sampling and masking for pretraining steps."""

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.pretrain.data.steps import DocumentSampler, apply_mlm_masking


def test_document_sampler_covers_each_epoch_in_equal_sized_steps() -> None:
    chars_D = np.random.default_rng(0).integers(1, 100, 500)
    order = DocumentSampler(chars_D, 1_000, seed=1)
    for epoch in range(2):
        steps = range(epoch * order.steps_per_epoch, (epoch + 1) * order.steps_per_epoch)
        batches = [order.get_documents(step) for step in steps]
        assert sorted(np.concatenate(batches).tolist()) == list(range(500))
        sizes = [int(chars_D[documents].sum()) for documents in batches]
        assert max(sizes) - min(sizes) < 200  # a document at each end
    assert order.steps_per_epoch == round(chars_D.sum() / 1_000)


def test_document_sampler_depends_only_on_step_and_seed() -> None:
    chars_D = np.full(100, 10)
    first, second = DocumentSampler(chars_D, 100, seed=1), DocumentSampler(chars_D, 100, seed=1)
    expected = [first.get_documents(step).tolist() for step in range(20)]
    assert [len(documents) for documents in expected] == [10] * 20
    assert [second.get_documents(step).tolist() for step in reversed(range(20))] == expected[::-1]
    assert DocumentSampler(chars_D, 100, seed=2).get_documents(0).tolist() != expected[0]
    assert expected[0] != expected[10]


def test_document_sampler_rejects_corpus_smaller_than_batch() -> None:
    with pytest.raises(UserError, match=r"90 training characters.*batch of 100"):
        DocumentSampler(np.full(9, 10), 100, seed=0)


def test_mlm_masking_uses_80_10_10_split() -> None:
    ids_N = np.full(100_000, 7)
    selected_N = np.arange(100_000) % 2 == 0
    text_ids = np.array([20, 21])
    corrupted_N = apply_mlm_masking(
        ids_N, selected_N, np.random.default_rng(0), mask=4, text_ids=text_ids
    )
    assert (corrupted_N[~selected_N] == 7).all()
    fractions = [float((corrupted_N[selected_N] == token_id).mean()) for token_id in (4, 7, 20, 21)]
    np.testing.assert_allclose(fractions, [0.8, 0.1, 0.05, 0.05], atol=0.01)
