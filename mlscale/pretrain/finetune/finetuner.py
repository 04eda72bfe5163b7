"""Fine-tuning with AdamW, with checkpoints that resume exactly.

Batch order and dropout depend only on the seed and the step, so checkpoints hold no RNG state.

Shape letters: B examples; T tokens, including special tokens; W words; C outputs.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.core.data.labeled.base import Example, LabeledDataset
from mlscale.core.runs.checkpoints import list_checkpoint_steps, load_checkpoint, save_checkpoint
from mlscale.core.seeding import derive_seed, make_rng
from mlscale.core.training.optimizers import (
    build_weight_decay_groups,
    collect_training_state,
    load_training_state,
)
from mlscale.core.training.schedules import compute_warmup_decay_factor
from mlscale.core.training.step import ManagedOptimizer, build_optimizer
from mlscale.core.training.transfers import upload
from mlscale.pretrain.data.model_inputs import IntArray, TokenizedInput
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.finetune.model import get_task_head, make_task_model, save_finetuned_model
from mlscale.pretrain.model.padding_masks import assume_padding
from mlscale.pretrain.trained import LoadedEncoder

IGNORE_INDEX = -100
BATCHES_PER_LENGTH_POOL = 32
"""Number of batches whose examples are sorted by length together, to reduce padding."""
BEST_WEIGHTS_PREFIX = "kept"
"""Checkpoint key prefix of the best epoch's weights."""
PAD_TO_MULTIPLE = 16
"""Batches are padded to a multiple of this length: bfloat16 matmuls are slow on new shapes."""
REFERENCE_HIDDEN_SIZE = 768
REFERENCE_LR = 2e-5
"""Learning rate of Gow-Smith et al. 2022. mlscale scales it by the inverse squared hidden size."""


@dataclass(frozen=True, slots=True, eq=False)
class TokenizedExamples:
    """Tokenized examples with their targets.

    Attributes:
        texts: The model input of each example.
        targets: Targets in the format of `Task.targets`.
        first_token_indices: For tagging, each example's (W,) index of the first token of each word,
            or -1 for truncated words. Empty for other tasks.
    """

    texts: list[TokenizedInput]
    targets: list[Any]
    first_token_indices: list[IntArray]


def tokenize_examples(
    trained: LoadedEncoder, task: LabeledDataset, examples: Sequence[Example], length: int
) -> TokenizedExamples:
    """Tokenize examples, truncating them to `length` tokens."""
    inputs = [
        [example.text] if example.pair is None else [example.text, example.pair]
        for example in examples
    ]
    texts = trained.tokenize(inputs, length=length)
    first_token_indices = (
        [
            find_first_token_indices(example.text, text)
            for example, text in zip(examples, texts, strict=True)
        ]
        if task.kind == "tags"
        else []
    )
    return TokenizedExamples(texts, task.targets(examples), first_token_indices)


def find_first_token_indices(text: str, tokenized: TokenizedInput) -> IntArray:
    """Return the (W,) index of each space-separated word's first token, or -1 if it has none.

    A word has no token if it was truncated or if the tokenizer drops all of its characters.
    """
    sizes_W = np.array([len(word) for word in text.split(" ")])
    begin_W = np.cumsum(sizes_W + 1) - sizes_W - 1
    first_T, last_T = tokenized.spans_T2[:-1].T
    index_W = np.searchsorted(last_T, begin_W, side="right")
    clamped_W = np.minimum(index_W, len(last_T) - 1)
    has_token_W = (index_W < len(last_T)) & (first_T[clamped_W] < begin_W + sizes_W)
    first_token_W: IntArray = np.where(has_token_W, index_W, -1)
    return first_token_W


class Finetuner:
    """Fine-tunes an encoder on a task, one optimizer step at a time.

    Args:
        config: Batch size, schedule and optimizer settings.
        trained: The encoder to start from.
        task: The task to fine-tune on.
        examples: The training examples.
        seed: Seed of the head initialization, batch order and dropout.
        use_pretrained: Whether to start from the pretrained weights instead of random ones.
        device: The device to train on.
    """

    def __init__(
        self,
        config: FinetuneConfig,
        trained: LoadedEncoder,
        task: LabeledDataset,
        examples: Sequence[Example],
        *,
        seed: int,
        use_pretrained: bool,
        device: str,
    ) -> None:
        self._config = config
        self._task = task
        self._seed = seed
        self._device = device
        self._trained = trained.for_finetuning()
        self._train_data = self.tokenize(examples)
        self._length_N = np.array([len(text.ids_T) for text in self._train_data.texts])
        values = self._train_data.targets if task.kind == "number" else [0.0]
        self._mean, self._std = float(np.mean(values)), float(np.std(values)) or 1.0
        model: Any = make_task_model(
            self._trained, task, dropout=config.dropout, seed=seed, use_pretrained=use_pretrained
        )
        self.model = model.to(device)
        self.steps_per_epoch = -(-len(examples) // config.batch_size)
        self._total = self.steps_per_epoch * config.epochs
        width = int(self._trained.model.config.hidden_size)
        self._lr = config.lr or REFERENCE_LR * (REFERENCE_HIDDEN_SIZE / width) ** 2
        self.step = 0
        self._batches: dict[int, list[IntArray]] = {}  # for the current epoch only
        self._parameters = list(self.model.parameters())
        self._best_weights: dict[str, Tensor] = {}
        groups = build_weight_decay_groups(self._parameters, config.weight_decay)
        optimizer = build_optimizer("adamw", groups, lr=self._lr, fused=True)
        self._optimizer = ManagedOptimizer(optimizer, [self.model.train()])

    def advance(self) -> Tensor:
        """Take one optimizer step, and return its mean loss without waiting for the device."""
        epoch, batch_index = divmod(self.step, self.steps_per_epoch)
        if epoch not in self._batches:
            self._batches = {epoch: self._make_epoch_batches(epoch)}
        torch.manual_seed(derive_seed(self._seed, "dropout", self.step))
        self._optimizer.train()
        loss = self._loss(self._batches[epoch][batch_index])
        torch.autograd.backward(loss)
        self._optimizer.unscale_and_clip(self._config.max_grad_norm, self._parameters)
        self.step += 1
        # The decay reaches zero one step after the last, so that the last step still updates.
        end = self._total + 1
        warmup = self._config.warmup_frac * self._total / (self._total + 1)
        lr = self._lr * compute_warmup_decay_factor(self.step / end, warmup=warmup, decay="linear")
        self._optimizer.step(lr)
        self._optimizer.zero_grad()
        return loss.detach()

    def _make_epoch_batches(self, epoch: int) -> list[IntArray]:
        """Return the example indices of each batch of an epoch, shuffled and grouped by length."""
        rng = make_rng(self._seed, "order", epoch)
        order = rng.permutation(len(self._length_N))
        size = self._config.batch_size
        pools = [
            order[start : start + BATCHES_PER_LENGTH_POOL * size]
            for start in range(0, len(order), BATCHES_PER_LENGTH_POOL * size)
        ]
        batches = []
        for pool in pools:
            by_length = pool[np.argsort(self._length_N[pool], kind="stable")]
            batches += [by_length[start : start + size] for start in range(0, len(by_length), size)]
        return [batches[index] for index in rng.permutation(len(batches))]

    def _loss(self, indices_B: IntArray) -> Tensor:
        logits = self._logits(self._train_data, indices_B)
        targets = [self._train_data.targets[index] for index in indices_B]
        if self._task.kind == "number":
            targets_B = upload(torch.tensor(targets, dtype=torch.float32), self._device)
            return F.mse_loss(logits[:, 0], (targets_B - self._mean) / self._std)
        if self._task.kind == "classes":
            return F.cross_entropy(logits, upload(torch.tensor(targets), self._device))
        if self._task.kind == "labels":
            targets_BC = upload(torch.tensor(targets, dtype=torch.float32), self._device)
            return F.binary_cross_entropy_with_logits(logits, targets_BC)
        targets_BT = np.full(logits.shape[:2], IGNORE_INDEX)
        for row, (index, target_W) in enumerate(zip(indices_B, targets, strict=True)):
            first_token_W = self._train_data.first_token_indices[index]
            has_token_W = first_token_W >= 0
            targets_BT[row, first_token_W[has_token_W]] = np.array(target_W)[has_token_W]
        return F.cross_entropy(
            logits.flatten(0, 1), upload(torch.from_numpy(targets_BT).flatten(), self._device)
        )

    def _logits(self, texts: TokenizedExamples, indices_B: IntArray) -> Tensor:
        selected = [texts.texts[index] for index in indices_B]
        batch = self._trained.collate(selected, multiple=PAD_TO_MULTIPLE)
        inputs = {key: upload(tensor, self._device) for key, tensor in batch.items()}
        device_type = self._device.partition(":")[0]
        use_bfloat16 = self._config.dtype == "bfloat16"
        with (
            torch.autocast(device_type, torch.bfloat16, enabled=use_bfloat16),
            assume_padding(self._device),
        ):
            logits: Tensor = self.model(**inputs).logits
        return logits.float()

    def tokenize(self, examples: Sequence[Example]) -> TokenizedExamples:
        """Tokenize examples for `predict`."""
        return tokenize_examples(self._trained, self._task, examples, self._config.length)

    def predict(self, texts: TokenizedExamples) -> Generator[None, None, list[Any]]:
        """Return the model's predictions in the format of `Task.targets`.

        Yields:
            None after each batch, as a heartbeat.
        """
        self.model.eval()
        order = np.argsort([len(text.ids_T) for text in texts.texts], kind="stable")
        predictions: dict[int, Any] = {}
        for start in range(0, len(order), self._config.batch_size):
            indices_B = order[start : start + self._config.batch_size]
            with torch.no_grad():
                logits = self._logits(texts, indices_B).cpu().numpy()
            for index, example_logits in zip(indices_B.tolist(), logits, strict=True):
                predictions[index] = self._prediction(
                    example_logits,
                    texts.first_token_indices[index] if texts.first_token_indices else None,
                )
            yield
        return [predictions[index] for index in range(len(order))]

    def _prediction(self, logits: Any, first_token_W: IntArray | None) -> Any:
        """Convert one example's logits, of shape (C,) or (T, C), to a prediction."""
        if self._task.kind == "number":
            return float(logits[0]) * self._std + self._mean
        if self._task.kind == "labels":
            return (logits > 0).astype(int).tolist()
        if first_token_W is None:
            return int(logits.argmax())
        default_tag = self._task.labels.index("O") if "O" in self._task.labels else 0
        return np.where(first_token_W >= 0, logits.argmax(-1)[first_token_W], default_tag).tolist()

    def snapshot_best_weights(self) -> None:
        """Snapshot the current weights as the best so far."""
        self._best_weights = {
            name: param.detach().clone() for name, param in self.model.named_parameters()
        }

    @torch.no_grad()
    def restore_best_weights(self) -> None:
        """Restore the weights saved by `snapshot_best_weights`."""
        for name, parameter in self.model.named_parameters():
            parameter.copy_(self._best_weights[name])

    def save_model(self, directory: Path, metadata: Mapping[str, Any]) -> None:
        """Save the model in Transformers format; see `save_finetuned_model`."""
        save_finetuned_model(
            directory,
            self._trained,
            self.model,
            get_task_head(self._task),
            metadata,
            scale=self._std,
            shift=self._mean,
        )

    def save_checkpoint(self, directory: Path, state: dict[str, Any]) -> None:
        """Save a checkpoint with the model, optimizer, best weights and loop `state`."""
        best_weights = {
            f"{BEST_WEIGHTS_PREFIX}/{name}": tensor for name, tensor in self._best_weights.items()
        }
        tensors = collect_training_state(
            dict(self.model.named_parameters()), self._optimizer.optimizer
        )
        save_checkpoint(directory, self.step, best_weights | tensors, state)

    def load_checkpoint(self, directory: Path) -> dict[str, Any] | None:
        """Load the last checkpoint and return its loop state, or None if there is none."""
        steps = list_checkpoint_steps(directory)
        if not steps:
            return None
        tensors, state = load_checkpoint(directory, steps[-1])
        parameters = dict(self.model.named_parameters())
        best_weights = {
            key: tensor
            for key, tensor in tensors.items()
            if key.startswith(f"{BEST_WEIGHTS_PREFIX}/")
        }
        load_training_state(
            parameters,
            self._optimizer.optimizer,
            {key: tensor for key, tensor in tensors.items() if key not in best_weights},
        )
        self._best_weights = {
            key.removeprefix(f"{BEST_WEIGHTS_PREFIX}/"): tensor.to(self._device)
            for key, tensor in best_weights.items()
        }
        self.step = steps[-1]
        return state
