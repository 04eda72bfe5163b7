"""The similarity of an embedding model's outputs, and of the nearest neighbors that they give.

Shape letters: N texts; D features; Q texts whose neighbors are searched; R rows of a block; K
neighbors; T vectors of a text.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_count
from mlscale.core.training.precision import autocast
from mlscale.quant.calibration.dataset_reader import DatasetReader
from mlscale.quant.calibration.decoder_targets import is_encoder_decoder
from mlscale.quant.calibration.examples import INPUT_IDS_KEY
from mlscale.quant.loading.checkpoint import Checkpoint, is_backbone, takes_text
from mlscale.quant.loading.sentence_model import TextMode
from mlscale.quant.quantize.rows import TaskKind, TaskTable
from mlscale.quant.quantize.tasks.base import EvalTask, TaskModel
from mlscale.quant.quantize.tasks.changes import compare_with_original
from mlscale.quant.quantize.tasks.examples import (
    CHUNK_EXAMPLES,
    TaskExample,
    TokenizedExamples,
    iter_batches,
)
from mlscale.quant.quantize.tasks.spool import Spool, iter_chunks
from mlscale.quant.quantize.tasks.texts import describe_texts, iter_texts

MEAN_POOLING = "mean pooling, as the model has no modules.json"
MAX_NEIGHBORS = 10
MAX_SIMILARITIES = 2**18
"""The number of similarities that are computed at a time, unless a block has fewer than 64 rows."""
MAX_MULTI_VECTOR_QUERIES = 256
"""MaxSim compares every token of a query with every token of every text."""


class Embeddings(NamedTuple):
    """One model's results.

    Attributes:
        vectors: The embeddings of consecutive chunks of texts: (D,) or (T, D) for each text.
        neighbors_QK: The indices of the nearest texts.
    """

    vectors: Spool[list[Tensor]]
    neighbors_QK: Tensor


def is_embedding_model(checkpoint: Checkpoint) -> bool:
    """Return whether sentence-transformers embeds texts with a model, or it is a text backbone."""
    model: Any = checkpoint.model
    if checkpoint.sentence_model is not None:
        return not checkpoint.sentence_model.is_reranker
    if checkpoint.module is not None or not takes_text(model) or is_encoder_decoder(model):
        return False
    return is_backbone(model) or type(model).__name__.endswith("EncoderModel")


class EmbeddingTask(EvalTask[Embeddings]):
    """Embeds the distinct texts of a file. Both texts of a pair count.

    Args:
        path: A text file with one text per line, or a table.
        checkpoint: Provides the tokenizer, and the modules of sentence-transformers if it has any.
        length: Maximum number of tokens per text.
        columns: Column names given by the user.
    """

    kind: ClassVar[TaskKind] = "embeddings"

    def __init__(
        self, path: Path, checkpoint: Checkpoint, length: int, columns: ColumnSelection
    ) -> None:
        self._library = library = checkpoint.sentence_model
        self._length = length
        self._texts = Spool[str]()
        self._examples = TokenizedExamples()
        tokenizer = library.tokenizer if library else checkpoint.tokenizer
        self._mode = library.modes[0] if library else TextMode("", None, "")
        if library is not None:
            if library.is_multi_vector:
                self._mode = library.find_mode("document")
            length = min(length, library.get_max_length(self._mode))
        reader = DatasetReader(path, columns, held_out=True)
        seen: set[int] = set()
        num_repeated = 0

        def store() -> Iterator[str]:
            nonlocal num_repeated
            for text in (text for row in iter_texts(reader, tokenizer) for text in row):
                yield text
                (inputs,) = reader.encode([(self._mode.prompt + text.strip(),)], tokenizer, length)
                # A repeated text would be its own nearest neighbor, whatever the error.
                key = hash(tuple(inputs[INPUT_IDS_KEY].tolist()))
                if key in seen:
                    num_repeated += 1
                    continue
                seen.add(key)
                self._texts.append(text)
                self._examples.append(TaskExample(inputs, label=len(self._examples)))

        source = describe_texts(reader, store())
        if not len(self._examples):
            raise UserError(f"{path} has no text", "add one text per line or row")
        self._num_neighbors = min(MAX_NEIGHBORS, len(self._examples) // 4)
        method = library.description if library else MEAN_POOLING
        notes = [*reader.list_notes(), f"--task embeds the texts with {method}"]
        if num_repeated:
            notes.append(f"{path}: skipped {format_count(num_repeated, 'repeated text')}")
        if not self._num_neighbors:
            notes.append("comparing nearest neighbors needs at least 4 texts")
        source["usage"]["neighbors"] = self._num_neighbors
        super().__init__(source, notes, self._examples.batch_tokens)

    def measure(self, original: TaskModel) -> Embeddings:
        """Embed the texts, keeping the vectors on disk, and find their neighbors."""
        vectors = Spool[list[Tensor]]()
        is_sparse = self._library is not None and self._library.class_name == "SparseEncoder"
        done = 0
        original.on_progress(0, len(self._texts), "texts")
        for rows in self._iter_embeddings(original):
            # A view would be stored with its whole batch.
            vectors.append([row.to_sparse() if is_sparse else row.clone() for row in rows])
            done += len(rows)
            original.on_progress(done, len(self._texts), "texts")
        return Embeddings(vectors, self._find_neighbors(vectors, original))

    def compare(self, before: Embeddings, quantized: TaskModel) -> TaskTable:
        """Compare each text's two embeddings, and its neighbors among the other texts."""
        after = self.measure(quantized)
        cosines = [
            _compute_cosine(old.to_dense(), new.to_dense())
            for chunks in zip(before.vectors, after.vectors, strict=True)
            for old, new in zip(*chunks, strict=True)
        ]
        rows = [compare_with_original("cosine similarity", np.array(cosines))]
        if self._num_neighbors:
            is_same_QKK = before.neighbors_QK[:, :, None] == after.neighbors_QK[:, None]
            overlaps_Q = is_same_QKK.any(dim=2).double().mean(dim=1)
            rows.append(compare_with_original("neighbor overlap", overlaps_Q.numpy()))
        return self.make_table(rows)

    def _iter_embeddings(self, model: TaskModel) -> Iterator[list[Tensor]]:
        if self._library is not None:
            for texts in iter_chunks(self._texts, CHUNK_EXAMPLES):
                yield self._encode(texts, self._mode, model)
            return
        for examples in iter_chunks(self._examples, CHUNK_EXAMPLES):
            means: dict[int, Tensor] = {}
            for batch, indices in iter_batches(examples):
                with torch.inference_mode():
                    means_ND = model.forward(batch.inputs).values.mean(dim=1).cpu()
                means |= dict(zip(indices, means_ND, strict=True))
            yield [means[example.label] for example in examples]

    def _encode(self, texts: Sequence[str], mode: TextMode, model: TaskModel) -> list[Tensor]:
        library: Any = self._library
        with library.use_backbone(model.module), autocast(model.dtype, torch.device(model.device)):
            rows: list[Tensor] = library.encode(texts, mode, self._length)
        return rows

    def _find_neighbors(self, vectors: Spool[list[Tensor]], model: TaskModel) -> Tensor:
        """Search with the model's similarity function, or else with the cosine similarity."""
        if not self._num_neighbors:
            return torch.empty(0)
        library = self._library
        count = len(self._texts)
        if library is not None and library.is_multi_vector:
            positions = range(0, count, -(-count // MAX_MULTI_VECTOR_QUERIES))
            texts = [text for index, text in enumerate(self._texts) if index in positions]
            queries = self._encode(texts, library.find_mode("query"), model)
            similarities = (library.modules.similarity(queries, chunk) for chunk in vectors)
            return self._select_neighbors(torch.cat(list(similarities), dim=1), positions)

        embeddings_ND = torch.cat([torch.stack(chunk) for chunk in vectors])
        size = max(64, MAX_SIMILARITIES // count)
        neighbors = []
        for start in range(0, count, size):
            model.on_progress(start, count, "texts searched")
            positions = range(count)[start : start + size]
            queries_RD = embeddings_ND.index_select(0, torch.tensor(positions))
            if library is None:
                similarities_RN = queries_RD @ F.normalize(embeddings_ND).T
            else:
                with warnings.catch_warnings():  # PyTorch multiplies sparse vectors in this layout
                    warnings.filterwarnings("ignore", "Sparse CSR tensor support is in beta")
                    similarities_RN = library.modules.similarity(queries_RD, embeddings_ND)
            neighbors.append(self._select_neighbors(similarities_RN, positions))
        return torch.cat(neighbors)

    def _select_neighbors(self, similarities_RN: Tensor, positions: range) -> Tensor:
        """Return the nearest other texts (R, K) of the texts at some positions."""
        own_R1 = torch.tensor(positions)[:, None]
        others_RN = similarities_RN.cpu().scatter(1, own_R1, -torch.inf)
        return others_RN.topk(self._num_neighbors).indices


def _compute_cosine(old: Tensor, new: Tensor) -> float:
    """Return the cosine similarity of two embeddings, or its mean over the vectors of a text."""
    old_TD, new_TD = (F.normalize((x if x.ndim > 1 else x[None]).double()) for x in (old, new))
    if not len(old_TD) or not len(new_TD):  # all tokens are skipped
        return float(len(old_TD) == len(new_TD))
    # Token pooling can change the number and the order of the vectors, so pair the nearest ones.
    cosines_TT = old_TD @ new_TD.T
    is_unchanged_TT = ~old_TD.any(dim=1)[:, None] & ~new_TD.any(dim=1)  # empty sparse embeddings
    return float(cosines_TT.masked_fill(is_unchanged_TT, 1).amax(dim=1).mean())
