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


def some_tokens(sizes: list[int]) -> MaskedTokens:
    ids_N = np.arange(10, 10 + sum(sizes))
    return MaskedTokens(
        ids_N=ids_N,
        targets_N=np.where(ids_N % 3 == 0, ids_N, -1),
        boundary_ids_N=None,
        starts_N=ids_N % 2,
        sizes=np.array(sizes),
    )


def test_documents_stand_by_length_with_special_tokens_at_their_ends() -> None:
    tokens = some_tokens([3, 1, 0, 3])
    batch = pack_sequences(tokens, *split_into_sequences(tokens.sizes, 8), SPECIALS, None)
    assert batch.ids_P.tolist() == [2, 13, 3, 2, 10, 11, 12, 3, 2, 14, 15, 16, 3]
    assert batch.positions_P.tolist() == [0, 1, 2, 0, 1, 2, 3, 4, 0, 1, 2, 3, 4]
    assert batch.starts_P.tolist() == [-1, 1, -1, -1, 0, 1, 0, -1, -1, 0, 1, 0, -1]
    assert batch.groups == ((1, 3), (2, 5))
    assert batch.masked_M.tolist() == [6, 10]
    assert batch.targets_M.tolist() == [12, 15]


@given(st.lists(st.integers(0, 30), min_size=1), st.integers(1, 9), st.integers(1, 50))
def test_every_token_is_read_once(sizes: list[int], most: int, most_tokens: int) -> None:
    tokens = some_tokens(sizes)
    begin_S, length_S = split_into_sequences(tokens.sizes, most)
    assert length_S.tolist() == sorted(length_S.tolist())
    read: list[int] = []
    for run in slice_micro_batches(length_S + 2, most_tokens):
        batch = pack_sequences(tokens, begin_S[run], length_S[run], SPECIALS, None)
        assert len(batch.ids_P) <= most_tokens or run.stop - run.start == 1
        assert len(batch.ids_P) == sum(number * length for number, length in batch.groups)
        read += [one for one in batch.ids_P.tolist() if one >= 10]
    assert sorted(read) == tokens.ids_N.tolist()


@given(st.lists(st.integers(1, 30), min_size=5), st.integers(1, 50), st.integers(1, 5))
def test_all_processes_have_as_many_batches(
    sizes: list[int], most_tokens: int, num_processes: int
) -> None:
    length_S = np.sort(np.array(sizes))
    runs = slice_micro_batches_for_ranks(length_S, most_tokens, num_processes)
    read: list[int] = []
    for rank in range(num_processes):
        own = [length_S[rank::num_processes][run].tolist() for run in runs]
        assert all(own)
        assert all(sum(one) <= most_tokens or len(one) == 1 for one in own[:-1])
        read += [length for one in own for length in one]
    assert sorted(read) == length_S.tolist()
    if num_processes == 1:
        assert [length_S[run].tolist() for run in runs] == [
            length_S[run].tolist() for run in slice_micro_batches(length_S, most_tokens)
        ]
