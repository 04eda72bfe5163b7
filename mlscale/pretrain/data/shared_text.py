"""Give all ranks of a training run the same tokenizer and the same tokenized corpus."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.core.runs import Run
    from mlscale.pretrain.data.text import Text
    from mlscale.pretrain.training.config import RunConfig
    from mlscale.pretrain.training.distributed import Team
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

from mlscale.tokenize.corpus.read import corpus_of


def load_on_all_ranks(
    load: Callable[[Path], tuple[Tokenizer, Text]],
    config: RunConfig,
    run: Run,
    team: Team,
    folder: Path,
) -> tuple[Tokenizer, Text]:
    """Load the text on rank 0 first, then on the other ranks, and check that all have the same.

    Args:
        load: Opens the tokenizer and text in a folder, and writes them first if they are missing.
        config: Names the corpus and the tokenizer.
        run: Receives progress.
        team: The ranks.
        folder: This rank's own folder, which it uses unless it sees that of rank 0.

    Raises:
        UserError: A rank's corpus, tokenizer or token IDs differ from those of rank 0.
    """
    if team.size == 1:
        return load(folder)
    with team.heartbeat():  # tokenizing a corpus can take longer than any timeout
        loaded = load(folder) if team.rank == 0 else None
        local_digest = _hash_local_corpus(config, run) if team.rank and not team.local_rank else ""
    shared, excluded = team.share_directory(folder)
    with team.heartbeat():
        tokenizer, text = loaded or load(folder if team.rank in excluded else shared or folder)
        vocabulary = json.dumps(sorted(tokenizer.vocabulary.items())).encode()
        ids_digest = _hash_ids(text) if excluded else ""
    corpus_name = f"corpus {', '.join(config.corpus) or text.source.name}"
    team.check_inputs(
        [
            (corpus_name, local_digest or text.source.sha256),
            (
                f"tokenizer {config.tokenizer or 'vocabulary'}",
                hashlib.sha256(vocabulary).hexdigest(),
            ),
            ("token IDs", ids_digest),
        ]
    )
    return tokenizer, text


def _hash_local_corpus(config: RunConfig, run: Run) -> str:
    """Return the digest of this machine's copy of the corpus, or "" if it has none."""
    if not config.corpus or not all(Path(name).exists() for name in config.corpus):
        return ""
    corpus = corpus_of(config, run)
    for _ in corpus.blocks(run.reporter.progress):  # the digest is computed while reading
        pass
    return corpus.source().sha256


def _hash_ids(text: Text) -> str:
    digest = hashlib.sha256()
    for array in (text.ids.ids_T, text.ids.begin_D, text.ids.word_bits):
        digest.update(np.ascontiguousarray(array).data)
    return digest.hexdigest()
