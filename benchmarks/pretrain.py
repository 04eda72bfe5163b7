"""Pre-training side by side with the Trainer of transformers, on one CPU core.

Run: python benchmarks/pretrain.py TEXT --tokenizer DIR [--scales very-low,medium] [--rounds 3]

Equal: the model (transformers' RoBERTa, same weights, no dropout), the documents (paragraphs of
TEXT, at most 1,000 characters of each), the tokenizer, the share of masked tokens, AdamW, the
number format, one thread, and about as many tokens in an optimizer step. The Trainer does what the
example `run_mlm.py` does, eight sequences at a time as there, gradients summed: line by line, each
batch padded to its longest document, or packed, all documents in one stream that is cut every 512
tokens, across which attention reaches.

Counted are tokens of text a second of CPU time, neither padding nor special tokens, over all steps
of a round but the first two. CPU time, because machines are shared; the contenders take turns.

"""

from __future__ import annotations

import argparse
import re
import statistics
import tempfile
import time
from collections.abc import Callable  # noqa: TC003 - read by people
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from transformers import (
    DataCollatorForLanguageModeling,
    PreTrainedTokenizerFast,
    RobertaForMaskedLM,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.data.source import Source
from mlscale.core.devices import resolve_number_format
from mlscale.core.runs import Run
from mlscale.pretrain.boundaries import get_boundary_method
from mlscale.pretrain.data.steps import StepLoader
from mlscale.pretrain.data.text import (
    TokenizedCorpus,
    load_tokenized_corpus,
    write_tokenized_documents,
)
from mlscale.pretrain.data.tokenizer import find_special_token_ids, get_regular_token_ids
from mlscale.pretrain.model.build import make_masked_lm
from mlscale.pretrain.model.objective import PretrainingObjective
from mlscale.pretrain.training import trainer as ours
from mlscale.pretrain.training.config import RunConfig
from mlscale.pretrain.training.distributed import TrainingGroup
from mlscale.tokenize.encoding.reader import open_ids
from mlscale.tokenize.tokenizer.loading import load_tokenizer

if TYPE_CHECKING:
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

LENGTH, WARM, AT_ONCE, MASKED = 512, 2, 8, 0.15
MIN_CHARS, MOST_CHARS = 20, 1_000

Laps = list[tuple[float, int]]
"""Of each step its CPU seconds and its tokens of text."""


def paragraphs(path: Path, most_bytes: int) -> list[str]:
    """Return what blank lines part, whitespace made one space, the longest cut."""
    text = path.read_bytes()[:most_bytes].decode(errors="replace")
    found = (" ".join(one.split())[:MOST_CHARS] for one in re.split(r"\n\s*\n", text))
    return [one for one in found if len(one) >= MIN_CHARS]


class Laptimer(TrainerCallback):
    """Notes the CPU time and the tokens of each of the Trainer's steps."""

    def __init__(self, counted: list[int], num_batches: int) -> None:
        self.laps: Laps = []
        self._counted, self._num_batches, self._since_s = counted, num_batches, 0.0

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        """Take the time; the step's batch is made already, which favors the Trainer a little."""
        self._since_s = time.process_time()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        """Take the time again."""
        tokens = sum(self._counted[: self._num_batches])
        del self._counted[: self._num_batches]  # the loader may be ahead
        self.laps.append((time.process_time() - self._since_s, tokens))


class Contest:
    """One scale, one text, three ways of training.

    Args:
        scale: Size of the model.
        texts: Documents.
        tokenizer: What cuts them.
        folder: For files that end with the contest.
        step_tokens: Tokens of a step, about.
        number_format: Of activations and products.
    """

    def __init__(
        self,
        scale: str,
        texts: list[str],
        tokenizer: Tokenizer,
        folder: Path,
        *,
        step_tokens: int,
        number_format: str,
    ) -> None:
        self._scale, self._texts, self._tokenizer, self._folder = scale, texts, tokenizer, folder
        encoded = tokenizer.encode_all(texts, stream="removed")
        self._documents = [one.ids_T[: LENGTH - 2] for one in encoded]
        self._step_tokens, self._format = step_tokens, number_format
        self._specials = find_special_token_ids(tokenizer)

    def described(self) -> str:
        """Return the documents in a sentence."""
        sizes = [len(one) for one in self._documents]
        return (
            f"{len(sizes):,} documents, {statistics.mean(sizes):.0f} tokens on average, median "
            f"{statistics.median(sizes):.0f}; {self._format}"
        )

    def _model(self) -> Any:
        return make_masked_lm(
            "roberta",
            self._scale,  # type: ignore[arg-type]
            vocabulary_size=len(self._tokenizer.vocabulary),
            specials=self._specials,
        )

    def mlscale(self, num_steps: int) -> Laps:
        """Train with `mlscale pretrain`'s own parts."""
        chars_per_token = sum(map(len, self._texts)) / sum(map(len, self._documents))
        config = RunConfig(
            batch_chars=round(chars_per_token * self._step_tokens),
            passage_chars=MOST_CHARS,
            mask_frac=MASKED,
        )
        folder = self._folder
        if not (folder / "ids.json").is_file():
            write_tokenized_documents(self._texts, self._tokenizer, "removed", folder)
        text = TokenizedCorpus(
            ids=open_ids(folder / "ids.bin"),
            chars_D=np.load(folder / "chars.npy"),
            held_out=(),
            source=Source(name="", origin="", version="", licence="", sha256="", hashed=""),
        )
        steps = StepLoader(
            text,
            config,
            get_boundary_method("none"),
            specials=self._specials,
            text_ids=get_regular_token_ids(self._tokenizer),
        )
        objective = PretrainingObjective(self._model(), has_head=False, head_weight=1.0)
        trainer = ours.MaskedLMTrainer(config, objective, steps, TrainingGroup(), self._format)
        laps = []
        for _ in range(num_steps):
            began_s = time.process_time()
            taken = trainer.advance()
            laps.append((time.process_time() - began_s, taken.num_tokens))
        return laps

    def line_by_line(self, num_steps: int) -> Laps:
        """Train with the Trainer on padded documents."""
        begin, end = self._specials.begin, self._specials.end
        rows = [[begin, *one.tolist(), end] for one in self._documents]
        mean = sum(map(len, rows)) / len(rows)
        return self._with_trainer(rows, round(self._step_tokens / mean / AT_ONCE), num_steps)

    def packed(self, num_steps: int) -> Laps:
        """Train with the Trainer on a stream of documents, cut every 512 tokens."""
        begin, end = self._specials.begin, self._specials.end
        stream = np.concatenate([np.array([begin, *one, end]) for one in self._documents])
        whole = len(stream) // LENGTH * LENGTH
        rows = stream[:whole].reshape(-1, LENGTH).tolist()
        return self._with_trainer(rows, self._step_tokens // LENGTH // AT_ONCE, num_steps)

    def _with_trainer(self, rows: list[list[int]], num_batches: int, num_steps: int) -> Laps:
        plain = self._model()
        model = RobertaForMaskedLM(type(plain.config)(**plain.config.to_dict()))
        model.load_state_dict(plain.state_dict())
        names = dict(pad_token="[PAD]", mask_token="[MASK]", cls_token="[CLS]", sep_token="[SEP]")  # noqa: S106, C408
        tokenizer = PreTrainedTokenizerFast(tokenizer_object=self._tokenizer.backend, **names)
        collate = DataCollatorForLanguageModeling(tokenizer, mlm_probability=MASKED)
        special = np.array([self._specials.begin, self._specials.end])
        counted: list[int] = []

        def collate_counted(features: list[dict[str, list[int]]]) -> Any:
            counted.append(
                sum(int((~np.isin(one["input_ids"], special)).sum()) for one in features)
            )
            return collate(features)

        timer = Laptimer(counted, max(1, num_batches))
        with tempfile.TemporaryDirectory() as folder:
            arguments = TrainingArguments(
                output_dir=folder,
                per_device_train_batch_size=AT_ONCE,
                gradient_accumulation_steps=max(1, num_batches),
                max_steps=num_steps,
                learning_rate=1e-3,
                optim="adamw_torch_fused",
                bf16=self._format == "bfloat16",
                use_cpu=True,
                report_to=[],
                save_strategy="no",
                logging_strategy="no",
                disable_tqdm=True,
                remove_unused_columns=False,
                dataloader_pin_memory=False,
            )
            data: Any = [{"input_ids": row, "attention_mask": [1] * len(row)} for row in rows]
            Trainer(
                model,
                arguments,
                train_dataset=data,
                data_collator=collate_counted,
                callbacks=[timer],
            ).train()
        return timer.laps


def rate(laps: Laps) -> float:
    """Return tokens of text a CPU second, the first steps left out."""
    return sum(tokens for _, tokens in laps[WARM:]) / sum(seconds for seconds, _ in laps[WARM:])


def compare(
    options: argparse.Namespace, tokenizer: Tokenizer, number_format: str, folder: str
) -> None:
    """Print a table for each scale."""
    texts = paragraphs(options.text, 2_000_000)
    for scale in options.scales.split(","):
        contest = Contest(
            scale,
            texts,
            tokenizer,
            Path(folder),
            step_tokens=options.step_tokens,
            number_format=number_format,
        )
        contenders: dict[str, Callable[[int], Laps]] = {
            "mlscale": contest.mlscale,
            "Trainer, line by line": contest.line_by_line,
            "Trainer, packed": contest.packed,
        }
        rates: dict[str, list[float]] = {name: [] for name in contenders}
        for _ in range(options.rounds):
            for name, train in contenders.items():
                rates[name].append(rate(train(WARM + options.steps)))
        print(f"\n{contest.described()}\n")
        print(f"| {scale} | tokens/CPU-s | mlscale / contender, median (min to max) |")
        print("| --- | ---: | ---: |")
        for name, own in rates.items():
            ratios = [a / b for a, b in zip(rates["mlscale"], own, strict=True)]
            print(
                f"| {name} | {statistics.median(own):,.0f} | {statistics.median(ratios):.2f} "
                f"({min(ratios):.2f} to {max(ratios):.2f}) |",
                flush=True,
            )


def reading(path: Path, tokenizer: Tokenizer) -> None:
    """Print what it costs to read more and more of a text."""
    print("| MB | million tokens | CPU-s, once | us a token, each step |")
    print("| ---: | ---: | ---: | ---: |")
    for num_bytes in (10**6, 10**7, 10**8):
        with tempfile.TemporaryDirectory() as folder:
            part = Path(folder) / "text.txt"
            part.write_bytes(path.read_bytes()[:num_bytes])
            config = RunConfig(corpus=(str(part),), errors="replace")
            began_s = time.process_time()
            text = load_tokenized_corpus(
                config, tokenizer, "removed", Run("", config), Path(folder) / "ids"
            )
            once_s = time.process_time() - began_s
            specials = find_special_token_ids(tokenizer)
            steps = StepLoader(
                text,
                config,
                get_boundary_method("none"),
                specials=specials,
                text_ids=get_regular_token_ids(tokenizer),
            )
            began_s = time.process_time()
            made = [steps.make(number % steps.total) for number in range(20)]
            each_s = (time.process_time() - began_s) / sum(step.num_tokens for step in made)
            sizes = part.stat().st_size / 1e6, len(text.ids) / 1e6
            print(f"| {sizes[0]:.0f} | {sizes[1]:.1f} | {once_s:.1f} | {1e6 * each_s:.2f} |")


def main() -> None:
    """Run what is asked for."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("text", type=Path)
    parser.add_argument("--tokenizer", type=Path, required=True)
    parser.add_argument("--scales", default="very-low,medium")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--step-tokens", type=int, default=4_096)
    parser.add_argument("--number-format", default="auto")
    parser.add_argument("--reading", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    keep_freed_memory()
    tokenizer = load_tokenizer(options.tokenizer)
    if options.reading:
        reading(options.text, tokenizer)
        return
    number_format = resolve_number_format(options.number_format, "cpu")
    with tempfile.TemporaryDirectory() as folder:
        compare(options, tokenizer, number_format, folder)


if __name__ == "__main__":
    main()
