import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from mlscale.pretrain.model.batches import (
    MaskedTokens,
    SpecialTokenIds,
    pack_sequences,
    slice_micro_batches,
    slice_micro_batches_for_ranks,
    split_into_sequences,
)

SPECIALS = SpecialTokenIds(pad=0, begin=2, end=3, mask=4)


def make_tokens(sizes: list[int]) -> MaskedTokens:
    ids_N = np.arange(10, 10 + sum(sizes))
    return MaskedTokens(
        ids_N=ids_N,
        targets_N=np.where(ids_N % 3 == 0, ids_N, -1),
        boundary_ids_N=None,
        starts_N=ids_N % 2,
        sizes=np.array(sizes),
    )


def test_pack_sequences_sorts_by_length_and_adds_special_tokens() -> None:
    tokens = make_tokens([3, 1, 0, 3])
    batch = pack_sequences(tokens, *split_into_sequences(tokens.sizes, 8), SPECIALS, None)
    assert batch.ids_P.tolist() == [2, 13, 3, 2, 10, 11, 12, 3, 2, 14, 15, 16, 3]
    assert batch.positions_P.tolist() == [0, 1, 2, 0, 1, 2, 3, 4, 0, 1, 2, 3, 4]
    assert batch.starts_P.tolist() == [-1, 1, -1, -1, 0, 1, 0, -1, -1, 0, 1, 0, -1]
    assert batch.groups == ((1, 3), (2, 5))
    assert batch.masked_M.tolist() == [6, 10]
    assert batch.targets_M.tolist() == [12, 15]


@given(st.lists(st.integers(0, 30), min_size=1), st.integers(1, 9), st.integers(1, 50))
def test_micro_batches_contain_every_token_once(
    sizes: list[int], max_length: int, max_tokens: int
) -> None:
    tokens = make_tokens(sizes)
    begin_S, length_S = split_into_sequences(tokens.sizes, max_length)
    assert length_S.tolist() == sorted(length_S.tolist())
    packed: list[int] = []
    for span in slice_micro_batches(length_S + 2, max_tokens):
        batch = pack_sequences(tokens, begin_S[span], length_S[span], SPECIALS, None)
        assert len(batch.ids_P) <= max_tokens or span.stop - span.start == 1
        assert len(batch.ids_P) == sum(number * length for number, length in batch.groups)
        packed += [token_id for token_id in batch.ids_P.tolist() if token_id >= 10]
    assert sorted(packed) == tokens.ids_N.tolist()


@given(st.lists(st.integers(1, 30), min_size=5), st.integers(1, 50), st.integers(1, 5))
def test_all_ranks_get_same_number_of_micro_batches(
    sizes: list[int], max_tokens: int, num_processes: int
) -> None:
    length_S = np.sort(np.array(sizes))
    slices = slice_micro_batches_for_ranks(length_S, max_tokens, num_processes)
    packed_ids: list[int] = []
    for rank in range(num_processes):
        rank_batches = [length_S[rank::num_processes][span].tolist() for span in slices]
        assert all(rank_batches)
        assert all(sum(lengths) <= max_tokens or len(lengths) == 1 for lengths in rank_batches[:-1])
        packed_ids += [length for lengths in rank_batches for length in lengths]
    assert sorted(packed_ids) == length_S.tolist()
    if num_processes == 1:
        assert [length_S[span].tolist() for span in slices] == [
            length_S[span].tolist() for span in slice_micro_batches(length_S, max_tokens)
        ]
