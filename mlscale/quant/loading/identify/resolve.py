"""Completing a checkpoint with the config and tokenizer that its file does not contain.

Sources are tried in order: the user's flags, files next to the weights, the table of base models,
and finally the tensors alone.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from mlscale.core.errors import UserError
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.architecture import find_architecture
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.loading.configs import (
    ModelConfigInfo,
    demote_script_arguments,
    find_config,
    find_embedded_config,
    parse_architecture_hints,
    read_adjacent_settings,
    read_config,
)
from mlscale.quant.loading.contents import CheckpointContents, build_checkpoint
from mlscale.quant.loading.identify.attention_heads import (
    HeadCountScores,
    find_attention_width,
    list_head_counts,
    score_head_counts,
)
from mlscale.quant.loading.identify.catalog import BaseModelEntry, find_base_models_by_shapes
from mlscale.quant.loading.identify.evidence import compute_loss, is_tokenizer_unrelated
from mlscale.quant.loading.identify.hub_files import HubFiles
from mlscale.quant.loading.identify.preprocessing import PreprocessorResolver
from mlscale.quant.loading.identify.task_heads import build_from_base_config
from mlscale.quant.loading.model_classes import ConfigMismatchError

TYPICAL_HEAD_DIM = 64
MAX_HEAD_COUNT_TRIALS = 3
"""Head counts compared by loss when the weights already rank them."""
BASE_MODEL_LOSS_MARGIN = 0.1
"""Nats per token by which a later base model must beat an earlier, more widely used one.

A wrong RoPE base can lower the loss on a short text slightly, so small differences mean nothing.
"""
TOKEN_ID_KEYS = ("bos_token_id", "eos_token_id", "pad_token_id", "max_position_embeddings")


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelOverrides:
    """Model properties that the user specified on the command line."""

    model_config: Path | None = None
    num_heads: int | None = None
    base_model: str = ""
    tokenizer: str = ""


def identify_model(
    contents: CheckpointContents, overrides: ModelOverrides, note: Callable[[str], None]
) -> Checkpoint:
    """Build a checkpoint's model and find its tokenizer or preprocessor.

    Args:
        contents: The checkpoint's tensors.
        overrides: Flags that replace inference.
        note: Called before each download, and for each candidate that is rejected.

    Raises:
        UserError: An override cannot be read or does not fit the weights.
    """
    files = HubFiles(note)
    base_model_dir = (
        files.resolve(overrides.base_model, "--base-model") if overrides.base_model else None
    )
    preprocessing = PreprocessorResolver(
        files, contents, overrides.tokenizer, overrides.base_model, base_model_dir
    )
    resolver = _Resolver(contents, overrides.num_heads, files, preprocessing)
    if base_model_dir is not None and overrides.model_config is None:
        return resolver.build_from_base_model(overrides.base_model, base_model_dir)

    config = find_config(
        contents.path, contents.settings, overrides.model_config, overrides.num_heads
    )
    config = demote_script_arguments(config)
    if config.model_type or overrides.model_config:
        checkpoint = build_checkpoint(contents, config, overrides.num_heads)
        if not checkpoint.has_foreign_config:
            return preprocessing.attach(checkpoint)
        note(checkpoint.why_no_model)
        config = demote_script_arguments(find_embedded_config(contents.settings))
    return resolver.match_base_model(config) or resolver.infer_from_tensors(config)


class _Resolver:
    def __init__(
        self,
        contents: CheckpointContents,
        num_heads: int | None,
        files: HubFiles,
        preprocessing: PreprocessorResolver,
    ) -> None:
        self._contents = contents
        self._heads = num_heads
        self._files = files
        self._preprocessing = preprocessing
        self._scores: HeadCountScores | None = None

    @property
    def scores(self) -> HeadCountScores:
        if self._scores is None:
            self._scores = score_head_counts(self._contents.tensors.weights)
        return self._scores

    def build_from_base_model(self, name: str, directory: Path) -> Checkpoint:
        """Build the model with the config of `--base-model`."""
        hint = "pass the model that the checkpoint was trained from, or omit --base-model"
        if not (directory / "config.json").is_file():
            raise UserError(f"--base-model {name} has no config.json", hint)
        config = read_config(directory / "config.json", f"--base-model {name}")
        if config.model_type is None:
            raise UserError(f"the config.json of --base-model {name} has no model_type", hint)
        stated = _get_num_heads(config.settings)
        if self._heads and stated and self._heads != stated:
            raise UserError(
                f"--num-heads {self._heads} contradicts --base-model {name}, which has {stated} "
                "attention heads"
            )
        self._contents = self._contents.to_float32()
        try:
            checkpoint = build_from_base_config(self._contents, config)
        except ConfigMismatchError as error:
            raise UserError(
                f"--base-model {name} does not fit {self._contents.path}: {error}", hint
            ) from None
        checkpoint = replace(checkpoint, base_folder=directory).with_identification(
            base_model=name, base_model_method="given by --base-model"
        )
        checkpoint = self._preprocessing.attach(checkpoint)
        if self._has_foreign_tokenizer(checkpoint, f"--base-model {name}"):
            raise UserError(
                f"the tokenizer of --base-model {name} does not match the embeddings of "
                f"{self._contents.path}",
                f"{hint}; --tokenizer overrides the tokenizer",
            )
        if self._heads is None and (other := self._find_better_head_count(checkpoint)):
            raise UserError(
                f"--base-model {name} has {stated} attention heads, but the weights of "
                f"{self._contents.path} indicate {other}",
                f"{hint}; --num-heads {stated} skips this check",
            )
        return checkpoint

    def _has_foreign_tokenizer(self, checkpoint: Checkpoint, source: str) -> bool:
        """Return whether trained weights rule out the tokenizer; untrained ones fit any."""
        identification = checkpoint.identification
        if identification.tokenizer_source != source or identification.confirmed_by:
            return False
        is_trained = self.scores.best is not None
        return is_trained and is_tokenizer_unrelated(checkpoint.model, checkpoint.tokenizer)

    def match_base_model(self, stated: ModelConfigInfo) -> Checkpoint | None:
        """Build the model as the best-matching catalog entry; return None if none matches."""
        path = self._contents.path
        if path.is_dir() and "pretrained_cfg" in read_adjacent_settings(path):
            # A timm repository names its model, and building the candidates would take seconds.
            return None
        candidates = [
            base
            for base in find_base_models_by_shapes(self._contents.tensors.weights)
            if not _conflicts_with_base_model(base, stated, self._heads)
        ]
        if candidates:
            self._contents = self._contents.to_float32()
        best = self._select_base_model(candidates)
        is_stated = parse_architecture_hints(stated.settings, self._heads).heads is not None
        if best is None or (not is_stated and self._find_better_head_count(best)):
            return None
        return best

    def _select_base_model(self, candidates: list[BaseModelEntry]) -> Checkpoint | None:
        """Return the first candidate that the weights confirm, unless another is clearly better."""
        selected = self._find_first_confirmed(candidates)
        if selected is None:
            return None
        best, best_base = selected
        alternatives: list[str] = []
        for base in candidates[candidates.index(best_base) + 1 :]:
            checkpoint = (
                self._build_from_catalog(base) if _have_different_configs(base, best_base) else None
            )
            if checkpoint is None:
                continue
            gain = _compute_loss_gain(checkpoint, best)
            if gain > BASE_MODEL_LOSS_MARGIN:
                best = self._attach_hub_files(checkpoint, base)
                best_base = base
                alternatives = []
            elif gain > -BASE_MODEL_LOSS_MARGIN:
                alternatives.append(base.repo)
        if not alternatives:
            return best
        return best.with_notes(
            f"the weights also fit {format_name_list(alternatives)}, with a different config; pass "
            "--base-model "
            "if the checkpoint was trained from that model"
        )

    def _find_first_confirmed(
        self, candidates: list[BaseModelEntry]
    ) -> tuple[Checkpoint, BaseModelEntry] | None:
        """Return the first candidate whose tokenizer is confirmed, or else the first that fits."""
        first = None
        for base in candidates:
            checkpoint = self._build_from_catalog(base)
            if checkpoint is None:
                continue
            checkpoint = self._attach_hub_files(checkpoint, base)
            if checkpoint.identification.confirmed_by:
                return checkpoint, base
            first = first or (checkpoint, base)
        return first

    def _build_from_catalog(self, base: BaseModelEntry) -> Checkpoint | None:
        """Build the model with a base model's built-in config; None if the names do not fit."""
        source = f"the built-in config of {base.repo}"
        config = ModelConfigInfo(settings=base.config, source=source, is_config=True)
        try:
            return build_from_base_config(self._contents, config)
        except ConfigMismatchError:
            return None

    def _attach_hub_files(self, checkpoint: Checkpoint, base: BaseModelEntry) -> Checkpoint:
        """Attach the base model's Hub config and tokenizer to a checkpoint, if available."""
        directory = self._files.try_fetch(base.repo)
        if directory is not None and (directory / "config.json").is_file():
            config = read_config(directory / "config.json", f"the config of {base.repo}")
            with contextlib.suppress(ConfigMismatchError):
                checkpoint = build_from_base_config(self._contents, config)
        checkpoint = replace(checkpoint, base_folder=directory).with_identification(
            base_model=base.repo, base_model_method="matched by tensor names and shapes"
        )
        return self._preprocessing.attach(checkpoint, base)

    def _find_better_head_count(self, checkpoint: Checkpoint) -> int | None:
        """Return a head count that fits the weights clearly better than the checkpoint's config.

        Head counts do not change tensor shapes, so a match by shapes cannot rule out another one.
        """
        num_heads = _get_num_heads(checkpoint.config or {})
        if num_heads is None or not self.scores.contradicts(num_heads):
            return None
        loss = checkpoint.identification.loss
        if loss is None or checkpoint.tokenizer is None:
            return self.scores.best
        other = build_checkpoint(self._contents, find_embedded_config({}), self.scores.best)
        other_loss = compute_loss(other.model, checkpoint.tokenizer)
        return self.scores.best if other_loss is not None and other_loss < loss else None

    def infer_from_tensors(self, config: ModelConfigInfo) -> Checkpoint:
        """Build the model from tensor names and shapes, inferring the head count if necessary."""
        head_counts = self._list_possible_head_counts(config)
        if not head_counts:
            return self._preprocessing.attach(build_checkpoint(self._contents, config, self._heads))
        self._contents = self._contents.to_float32()
        method = "weights" if self.scores.best in head_counts else "assumed"
        if method == "weights":
            head_counts.sort(key=lambda count: -self.scores.correlations.get(count, 0.0))
            del head_counts[MAX_HEAD_COUNT_TRIALS:]
        num_heads = head_counts[0]
        checkpoint = self._preprocessing.attach(build_checkpoint(self._contents, config, num_heads))
        if checkpoint.model is None:
            return checkpoint
        if checkpoint.identification.confirmed_by and checkpoint.identification.loss is not None:
            losses = {count: self._compute_loss(config, count, checkpoint) for count in head_counts}
            num_heads = min(losses, key=losses.__getitem__)
            method = "loss"
            if num_heads != head_counts[0]:
                checkpoint = build_checkpoint(self._contents, config, num_heads)
                checkpoint = self._preprocessing.attach(checkpoint)
        return checkpoint.with_identification(num_heads=num_heads, heads_method=method)

    def _list_possible_head_counts(self, config: ModelConfigInfo) -> list[int]:
        """Return the head counts that fit the shapes, most typical first; none if not needed."""
        tensors = self._contents.tensors
        if parse_architecture_hints(config.settings, self._heads).heads is not None:
            return []
        if find_architecture(config, tensors, None).config is not None:
            return []
        width = find_attention_width(tensors.weights) or 0
        counts = [
            count
            for count in list_head_counts(width)
            if width // count % 2 == 0  # rotary embeddings rotate pairs of features
            and find_architecture(config, tensors, count).config is not None
        ]
        return sorted(counts, key=lambda count: abs(math.log(width / count / TYPICAL_HEAD_DIM)))

    def _compute_loss(
        self, config: ModelConfigInfo, num_heads: int, reference: Checkpoint
    ) -> float:
        model = build_checkpoint(self._contents, config, num_heads).model
        loss = compute_loss(model, reference.tokenizer)
        return math.inf if loss is None else loss


def _get_num_heads(settings: Any) -> int | None:
    heads = parse_architecture_hints(settings, None).heads or settings.get(
        "encoder_attention_heads"
    )
    return heads if isinstance(heads, int) else None


def _conflicts_with_base_model(
    base: BaseModelEntry, stated: ModelConfigInfo, heads: int | None
) -> bool:
    """Return whether `--num-heads` or the stored hyperparameters rule out a base model."""
    known = parse_architecture_hints(stated.settings, heads)
    expected = parse_architecture_hints(base.config, None)
    pairs = (
        (known.heads, _get_num_heads(base.config)),
        (known.rotary_base, expected.rotary_base),
        (known.norm_eps, expected.norm_eps),
    )
    return any(None not in pair and pair[0] != pair[1] for pair in pairs)


def _have_different_configs(first: BaseModelEntry, second: BaseModelEntry) -> bool:
    """Return whether two base models with the same shapes compute different functions."""
    keys = {*first.config, *second.config} - set(TOKEN_ID_KEYS)
    return any(first.config.get(key) != second.config.get(key) for key in keys)


def _compute_loss_gain(checkpoint: Checkpoint, best: Checkpoint) -> float:
    """Return a candidate's loss reduction relative to the best model; 0 without an LM head."""
    if best.identification.loss is None:
        return 0.0
    loss = compute_loss(checkpoint.model, best.tokenizer)
    return -math.inf if loss is None else best.identification.loss - loss
