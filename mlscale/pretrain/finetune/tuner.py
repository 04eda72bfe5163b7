"""One fine-tuning: steps of AdamW over shuffled texts, and checkpoints that resume exactly.

Batches and dropout follow from seed and step alone, so a checkpoint holds no generator.

Shape letters: B texts; T tokens of a text, special ones included; W words of a text; C classes,
tags, or the one number.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.nn import functional as F

from mlscale.core.checkpoints import checkpoint_steps, load_checkpoint, save_checkpoint
from mlscale.core.seeding import derive_seed, generator
from mlscale.core.training import eager
from mlscale.core.training.optimizers import PARAMETER, decay_groups, restore, stored
from mlscale.core.training.schedules import rise_and_fall
from mlscale.pretrain.data.framing import Framed, Ints
from mlscale.pretrain.finetune.model import head_of, make_task_model, write_tuned

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping, Sequence
    from pathlib import Path

    from torch import Tensor

    from mlscale.pretrain.finetune.config import FinetuneConfig
    from mlscale.pretrain.finetune.tasks.base import Example, Task
    from mlscale.pretrain.trained import Trained

NO_TARGET = -100
POOL = 32
"""Batches whose texts are sorted by length together, which leaves little to fill up."""
KEPT = "kept"
"""Names of kept weights in checkpoints begin with this."""
MULTIPLE = 16
"""Texts are filled up to a multiple of so many tokens: products in bfloat16 are slow in shapes that
were not met before."""
WIDE = 768
LR_WHEN_WIDE = 2e-5
"""Of the 2022 models; that of others follows the square of their width, which is ours."""


@dataclass(frozen=True, slots=True, eq=False)
class Read:
    """Texts in tokens.

    Args:
        texts: Each as the model reads it.
        targets: As `Task.targets` gives them.
        places: Of each text (W,) the first token of every word, -1 of words that were cut off;
            of tasks with tags alone.
    """

    texts: list[Framed]
    targets: list[Any]
    places: list[Ints]


def read_examples(trained: Trained, task: Task, examples: Sequence[Example], length: int) -> Read:
    """Return texts in tokens."""
    together = [[one.text] if one.pair is None else [one.text, one.pair] for one in examples]
    texts = trained.read(together, length=length)
    places = (
        [first_tokens(one.text, text) for one, text in zip(examples, texts, strict=True)]
        if task.kind == "tags"
        else []
    )
    return Read(texts, task.targets(examples), places)


def first_tokens(text: str, framed: Framed) -> Ints:
    """Return (W,) the place of the first token of each word, -1 of one that has none.

    Words have none where a text was cut off, or where a tokenizer drops all their characters.

    Args:
        text: Words with one space between.
        framed: Its tokens.
    """
    sizes_W = np.array([len(word) for word in text.split(" ")])
    begin_W = np.cumsum(sizes_W + 1) - sizes_W - 1
    first_T, last_T = framed.spans_T2[:-1].T
    place_W = np.searchsorted(last_T, begin_W, side="right")
    inside_W = np.minimum(place_W, len(last_T) - 1)
    is_there_W = (place_W < len(last_T)) & (first_T[inside_W] < begin_W + sizes_W)
    found: Ints = np.where(is_there_W, place_W, -1)
    return found


class Tuner:
    """A model under fine-tuning.

    Args:
        config: Sizes, schedule and optimizer.
        trained: What it starts from.
        task: What it learns.
        examples: What it learns from.
        seed: Of the head, batches and dropout.
        keeps: Whether it starts from the trained weights.
        device: As torch names it.
    """

    def __init__(
        self,
        config: FinetuneConfig,
        trained: Trained,
        task: Task,
        examples: Sequence[Example],
        *,
        seed: int,
        keeps: bool,
        device: str,
    ) -> None:
        self._config, self._task, self._seed, self._device = config, task, seed, device
        self._trained = trained.for_tuning()
        self._read = self.read(examples)
        self._length_N = np.array([len(one.ids_T) for one in self._read.texts])
        numbers = self._read.targets if task.kind == "number" else [0.0]
        self._mean, self._spread = float(np.mean(numbers)), float(np.std(numbers)) or 1.0
        model: Any = make_task_model(
            self._trained, task, dropout=config.dropout, seed=seed, keeps=keeps
        )
        self.model = model.to(device)
        self.steps_per_epoch = -(-len(examples) // config.batch)
        self._total = self.steps_per_epoch * config.epochs
        width = int(self._trained.model.config.hidden_size)
        self._lr = config.lr or LR_WHEN_WIDE * (WIDE / width) ** 2
        self.step = 0
        self._batches: dict[int, list[Ints]] = {}  # of the epoch under way
        self._parameters = list(self.model.parameters())
        self._kept: dict[str, Tensor] = {}
        self._optimizer = eager.AdamW(
            decay_groups(self._parameters, config.weight_decay), lr=self._lr, fused=True
        )

    def advance(self) -> float:
        """Take a step; return its mean loss, which may be no number."""
        epoch, place = divmod(self.step, self.steps_per_epoch)
        if epoch not in self._batches:
            self._batches = {epoch: self._shuffled(epoch)}
        torch.manual_seed(derive_seed(self._seed, "dropout", self.step))
        self.model.train()
        loss = self._loss(self._batches[epoch][place])
        torch.autograd.backward(loss)
        torch.nn.utils.clip_grad_norm_(self._parameters, self._config.max_grad_norm)
        self.step += 1
        # The fall would reach zero one step after the last.
        end, rise = self._total + 1, self._config.warmup_frac * self._total / (self._total + 1)
        lr = self._lr * rise_and_fall(self.step / end, warmup=rise, fall="linear")
        for group in self._optimizer.param_groups:
            group["lr"] = lr
        self._optimizer.step()
        self._optimizer.zero_grad(set_to_none=True)
        return float(loss.detach())

    def _shuffled(self, epoch: int) -> list[Ints]:
        """Return the texts of each batch of an epoch."""
        rng = generator(self._seed, "order", epoch)
        order = rng.permutation(len(self._length_N))
        size = self._config.batch
        pools = [order[at : at + POOL * size] for at in range(0, len(order), POOL * size)]
        batches = []
        for pool in pools:
            near = pool[np.argsort(self._length_N[pool], kind="stable")]
            batches += [near[at : at + size] for at in range(0, len(near), size)]
        return [batches[place] for place in rng.permutation(len(batches))]

    def _loss(self, chosen_B: Ints) -> Tensor:
        logits = self._logits(self._read, chosen_B)
        targets = [self._read.targets[place] for place in chosen_B]
        if self._task.kind == "number":
            wanted_B = torch.tensor(targets, dtype=torch.float32, device=self._device)
            return F.mse_loss(logits[:, 0], (wanted_B - self._mean) / self._spread)
        if self._task.kind == "classes":
            return F.cross_entropy(logits, torch.tensor(targets, device=self._device))
        if self._task.kind == "labels":
            wanted_BC = torch.tensor(targets, dtype=torch.float32, device=self._device)
            return F.binary_cross_entropy_with_logits(logits, wanted_BC)
        wanted_BT = np.full(logits.shape[:2], NO_TARGET)
        for row, (place, target_W) in enumerate(zip(chosen_B, targets, strict=True)):
            place_W = self._read.places[place]
            seen_W = place_W >= 0
            wanted_BT[row, place_W[seen_W]] = np.array(target_W)[seen_W]
        return F.cross_entropy(
            logits.flatten(0, 1), torch.from_numpy(wanted_BT).flatten().to(self._device)
        )

    def _logits(self, texts: Read, chosen_B: Ints) -> Tensor:
        own = [texts.texts[place] for place in chosen_B]
        batch = self._trained.batch(own, multiple=MULTIPLE)
        inputs = {key: one.to(self._device) for key, one in batch.items()}
        kind, is_half = self._device.partition(":")[0], self._config.number_format == "bfloat16"
        with torch.autocast(kind, torch.bfloat16, enabled=is_half):
            logits: Tensor = self.model(**inputs).logits
        return logits.float()

    def read(self, examples: Sequence[Example]) -> Read:
        """Return texts as `predict` takes them."""
        return read_examples(self._trained, self._task, examples, self._config.length)

    def predict(self, texts: Read) -> Generator[None, None, list[Any]]:
        """Return what the model predicts of texts, in the form of `Task.targets`.

        Yields:
            Nothing, after every batch: a sign of life.
        """
        self.model.eval()
        order = np.argsort([len(one.ids_T) for one in texts.texts], kind="stable")
        found: dict[int, Any] = {}
        for at in range(0, len(order), self._config.batch):
            chosen_B = order[at : at + self._config.batch]
            with torch.no_grad():
                logits = self._logits(texts, chosen_B).cpu().numpy()
            for place, one in zip(chosen_B.tolist(), logits, strict=True):
                found[place] = self._prediction(one, texts.places[place] if texts.places else None)
            yield
        return [found[place] for place in range(len(order))]

    def _prediction(self, logits: Any, place_W: Ints | None) -> Any:
        """Return the answer of one text's logits, (C,) or (T, C)."""
        if self._task.kind == "number":
            return float(logits[0]) * self._spread + self._mean
        if self._task.kind == "labels":
            return (logits > 0).astype(int).tolist()
        if place_W is None:
            return int(logits.argmax())
        most = self._task.labels.index("O") if "O" in self._task.labels else 0
        return np.where(place_W >= 0, logits.argmax(-1)[place_W], most).tolist()

    def keep(self) -> None:
        """Remember the weights as they are."""
        self._kept = {name: one.detach().clone() for name, one in self.model.named_parameters()}

    @torch.no_grad()
    def recall(self) -> None:
        """Go back to the weights that were kept."""
        for name, parameter in self.model.named_parameters():
            parameter.copy_(self._kept[name])

    def write(self, folder: Path, facts: Mapping[str, Any]) -> None:
        """Write the model as transformers loads it; see `write_tuned`."""
        write_tuned(
            folder,
            self._trained,
            self.model,
            head_of(self._task),
            facts,
            scale=self._spread,
            shift=self._mean,
        )

    def save(self, folder: Path, state: dict[str, Any]) -> None:
        """Write a checkpoint, with what else is needed to resume."""
        kept = {f"{KEPT}/{name}": one for name, one in self._kept.items()}
        own = stored(dict(self.model.named_parameters()), self._optimizer)
        save_checkpoint(folder, self.step, kept | own, state)

    def restore(self, folder: Path) -> dict[str, Any] | None:
        """Go on from the last checkpoint and return what was saved with it; None without one."""
        steps = checkpoint_steps(folder)
        if not steps:
            return None
        tensors, state = load_checkpoint(folder, steps[-1])
        parameters = dict(self.model.named_parameters())
        if any(f"{PARAMETER}/{name}" not in tensors for name in parameters):
            return None  # of an earlier version, whose heads were others
        kept = {key: one for key, one in tensors.items() if key.startswith(f"{KEPT}/")}
        restore(
            parameters,
            self._optimizer,
            {key: one for key, one in tensors.items() if key not in kept},
        )
        self._kept = {
            key.removeprefix(f"{KEPT}/"): one.to(self._device) for key, one in kept.items()
        }
        self.step = steps[-1]
        return state
