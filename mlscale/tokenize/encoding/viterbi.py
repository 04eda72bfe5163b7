"""Unigram's best cuts of thousands of short words at once, in NumPy.

`tokenizers` spends most of a word's time on making strings. Here all words go through the same
steps together: from each start, down a trie of the pieces. Scores are summed in its order and in
float64, and of equal sums the earlier start stays, so the pieces are the same.

Letters: N bytes, U words, K words that are still under way, T tokens, V pieces, L bytes of a piece.

Source: Kudo 2018, section 3.2 (Viterbi's algorithm over pieces).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    Index = NDArray[np.intp]

LONGEST = 24
"""Bytes of a word: steps grow with the square of the longest."""
SEPARATOR = ord("\n")
NOWHERE, ROOT = 0, 1
BRANCHES = 16
"""Of a node: the trie goes by half bytes, which takes an eighth of the memory."""


class Viterbi:
    """Cuts words as a Unigram model does.

    Args:
        pieces: Text and log-probability of each, by id.
    """

    def __init__(self, pieces: Sequence[tuple[str, float]]) -> None:
        spelt = [text.encode() for text, _ in pieces]
        self._length_V = np.array([len(one) for one in spelt])
        ids = np.flatnonzero([0 < len(one) <= LONGEST and SEPARATOR not in one for one in spelt])
        bytes_VL = np.array(spelt, f"S{LONGEST}").view(np.uint8).reshape(-1, LONGEST)

        # Level by level: a node is numbered by the place of the edge that leads to it
        node_V, edges = np.full(len(spelt), ROOT), np.zeros(0, np.intp)
        for depth in range(LONGEST):
            longer = ids[self._length_V[ids] > depth]
            for half in np.divmod(bytes_VL[longer, depth], BRANCHES):
                new, place = np.unique(BRANCHES * node_V[longer] + half, return_inverse=True)
                node_V[longer] = ROOT + 1 + len(edges) + place
                edges = np.append(edges, new)
        num_nodes = ROOT + 1 + len(edges)
        self._child = np.full(BRANCHES * num_nodes, NOWHERE, np.int32)
        self._child[edges] = np.arange(ROOT + 1, num_nodes)
        self._id, self._score = np.zeros(num_nodes, np.uint32), np.full(num_nodes, -np.inf)
        self._id[node_V[ids]] = ids
        self._score[node_V[ids]] = np.array([score for _, score in pieces])[ids]

    def cut(self, words: bytes) -> tuple[NDArray[np.uint32], Index, Index]:
        """Return the tokens of words, but for long ones and those with an unknown character.

        Args:
            words: In UTF-8, a line end in front of each.

        Returns:
            (T,) ids, (T,) the word of each, and the words that were left out.
        """
        text_N = np.frombuffer(words + b"\n", np.uint8)
        between = np.flatnonzero(text_N == SEPARATOR)
        begin_U, end_U = between[:-1] + 1, between[1:]
        is_cut_U = end_U - begin_U <= LONGEST
        last_N, unknown = self._best_ends(text_N, begin_U[is_cut_U])
        word_N = np.repeat(np.arange(len(begin_U)), np.diff(between))
        is_cut_U[word_N[unknown]] = False

        # Back from the end of each word
        ends_N = np.zeros(len(text_N), np.bool_)
        at_K = end_U[is_cut_U]
        while len(at_K := at_K[text_N[at_K - 1] != SEPARATOR]):
            ends_N[at_K] = True
            at_K -= self._length_V[self._id[last_N[at_K]]]
        end_T = np.flatnonzero(ends_N)
        return self._id[last_N[end_T]], word_N[end_T - 1], np.flatnonzero(~is_cut_U)

    def _best_ends(
        self, text_N: NDArray[np.uint8], start_K: Index
    ) -> tuple[NDArray[np.int32], Index]:
        """Return (N,) the last node of the best cut up to each byte, and unknown characters."""
        halves = np.divmod(text_N, BRANCHES)
        size_N = np.uint8(1) + (text_N >= 0xC0) + (text_N >= 0xE0) + (text_N >= 0xF0)
        best_N, last_N = np.full(len(text_N), -np.inf), np.zeros(len(text_N), np.int32)
        best_N[start_K] = 0.0
        is_unknown_N = np.zeros(len(text_N), np.bool_)
        while len(start_K := start_K[text_N[start_K] != SEPARATOR]):
            is_unknown_N[start_K] = True  # until the character is found as a piece of its own
            from_K, node_K, depth = start_K, np.full(len(start_K), ROOT, np.int32), 0
            while len(from_K):
                for half_N in halves:
                    node_K = self._child.take(BRANCHES * node_K + half_N[depth:].take(from_K))
                alive = np.flatnonzero(node_K != NOWHERE)
                from_K, node_K, depth = from_K.take(alive), node_K.take(alive), depth + 1
                score_K = self._score.take(node_K)
                is_unknown_N[from_K[(size_N.take(from_K) == depth) & (score_K > -np.inf)]] = False
                score_K += best_N.take(from_K)
                better = np.flatnonzero(score_K > best_N[depth:].take(from_K))
                end = from_K.take(better) + depth
                best_N[end], last_N[end] = score_K.take(better), node_K.take(better)
            start_K = start_K + size_N[start_K]
        return last_N, np.flatnonzero(is_unknown_N)
