"""The models of a causal language modeling task, whose weights load only where they are used."""

from __future__ import annotations

import copy
import functools
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import nn

from mlscale.core.data.multimodal import PEFT_PREFIX, is_inside, list_towers
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError, format_truncated_list
from mlscale.core.runs.reporter import get_active_reporter
from mlscale.core.seeding import seed_global_rngs
from mlscale.core.training.activation_checkpointing import enable_activation_checkpointing
from mlscale.core.training.modes import evaluation_mode
from mlscale.core.training.precision import autocast
from mlscale.supervised.tasks.base import TrainingTask
from mlscale.supervised.tasks.batch import Batch
from mlscale.supervised.tasks.datasets import CollatedDataset, InputFormat, collate_examples
from mlscale.supervised.tasks.devices import check_bitsandbytes
from mlscale.supervised.tasks.objective import IGNORE_INDEX, LabelWeight, Objective, ScoredTargets
from mlscale.supervised.tasks.options import TaskOptions
from mlscale.supervised.tasks.pretrained.base import PretrainedTask
from mlscale.supervised.tasks.pretrained.causal_loss import (
    NEXT_TOKEN,
    ChunkedLoss,
    LossCheck,
    check_loss,
    compute_model_loss,
)
from mlscale.supervised.tasks.pretrained.export import PretrainedExport
from mlscale.supervised.tasks.pretrained.lora import add_adapter
from mlscale.supervised.tasks.pretrained.models import LoadedModel, PretrainedModel
from mlscale.supervised.tasks.pretrained.quantization import (
    describe_quantization,
    get_checkpoint_bits,
    is_quantized_layer,
    make_quantized_skeleton,
)
from mlscale.supervised.tasks.pretrained.saved_adapter import resize_embeddings
from mlscale.supervised.tasks.pretrained.token_plan import plan_tokens
from mlscale.supervised.tasks.validation import (
    DIVISION,
    NUM_FORWARD_EXAMPLES,
    BatchDivisionNote,
    spread_indices,
)

OBJECTIVE = "causal-lm"
NUM_PROBE_TOKENS = 4
MAX_LISTED_TOWERS = 4
MAX_LEAK, MAX_HALF_PRECISION_LEAK = 1e-4, 2e-2
"""Relative change of the logits that rounding explains: experts get batches of other sizes."""
FULL_LOGITS_NOTE = (
    "the model's loss cannot be reproduced in chunks, so all logits are computed, "
    "which takes more memory"
)


class CausalModels:
    """Builds a task's models. With an adapter, those on one device share their frozen weights.

    Args:
        checkpoint: The model on disk.
        options: The dtype and the memory options.
        built: The tokenizer and the data.

    Attributes:
        max_length: The number of tokens of the longest training example.
        vocab_size: The number of logits, which includes the tokens that an adapter has added.
        towers: The modules that stay frozen because text does not pass through them.
        tokens: How special tokens are trained.
        loss_check: The findings about the loss, once a model has been built.
        loading_notes: Messages about the weights that are not in the checkpoint.
        notes: Messages for the user from building the models.
    """

    def __init__(
        self, checkpoint: PretrainedModel, options: TaskOptions, built: PretrainedTask
    ) -> None:
        self.checkpoint = checkpoint
        self.options = options
        self.max_length = built.max_length
        self.loss_check: LossCheck | None = None
        self.notes: list[str] = []
        self._bases: dict[torch.device, Any] = {}
        self._dtype = get_weight_dtype(options, is_frozen=checkpoint.has_adapter)
        saved = checkpoint.saved_adapter
        self._num_embeddings = saved.choose_vocab_size(len(built.processor)) if saved else None
        loaded = self._load_skeleton()
        self._meta_base = self._resize(loaded.model)
        self._has_random_weights = bool(loaded.random_modules)
        self.loading_notes = loaded.notes
        self.vocab_size: int = self._meta_base.config.get_text_config().vocab_size
        self.towers = list_towers(self._meta_base)
        self.tokens = plan_tokens(
            checkpoint, self._meta_base, built, options, may_add_rows=not saved
        )

    @property
    def chunked_loss(self) -> ChunkedLoss | None:
        """The chunked loss that equals the model's own, once one has been found."""
        return self.loss_check.chunked if self.loss_check else None

    def export_loss_check(self) -> dict[str, Any] | None:
        """Return the chunked loss as JSON, for `restore_loss_check` in another process."""
        return asdict(self.chunked_loss) if self.chunked_loss else None

    def restore_loss_check(self, exported: Mapping[str, Any] | None) -> None:
        """Skip the check, because another process has found the loss to be a cross-entropy."""
        chunked = ChunkedLoss(**exported) if exported else None
        self.loss_check = LossCheck(chunked, is_cross_entropy=True)

    @property
    def shares_weights(self) -> bool:
        """Whether there are frozen weights, all of which come from the checkpoint."""
        return self.checkpoint.has_adapter and not self._has_random_weights

    @functools.cached_property
    def skeleton(self) -> nn.Module:
        """A model on the meta device, which has the shapes and dtypes but takes no memory."""
        with seed_global_rngs(0), quiet_transformers():
            return self._prepare(_copy_structure(self._meta_base))

    def build(self, device: str = "cpu", *, share: bool = False) -> nn.Module:
        """Build a model in training mode. With `share`, its frozen weights must not be modified.

        Raises:
            UserError: The weights are unreadable, or the model cannot be trained on token IDs.
        """
        self.check_device(device)
        with quiet_transformers():
            if share and self.shares_weights:
                model = self._prepare(_copy_structure(self.load_shared_base(device)))
            else:  # only the CPU's generator is seeded, so missing weights are initialized there
                model = self._prepare(self._load(None)).to(device)
            if self.loss_check is None:
                with autocast(self.options.dtype, device):
                    batch = self.make_probe_batch().to(device)
                    self.loss_check = check_loss(model, batch)
                    if self.checkpoint.has_only_whole_class:
                        self._check_is_causal(model, batch)
                if self.loss_check.chunked is None:
                    self.notes.append(FULL_LOGITS_NOTE)
                    get_active_reporter().note(FULL_LOGITS_NOTE)
        return model

    def check_device(self, device: str) -> None:
        """Raise `UserError` if the model is quantized, and bitsandbytes cannot use the device."""
        is_quantized = self.options.load_in_4bit or get_checkpoint_bits(self.checkpoint.config)
        if is_quantized and device.startswith("cuda"):
            check_bitsandbytes(device)

    def load_shared_base(self, device: str) -> Any:
        """Return the frozen model on a device, loading it on the first call."""
        key = torch.empty(0, device=device).device  # "cuda" is the current GPU
        if key not in self._bases:
            with seed_global_rngs(0), quiet_transformers():
                self._bases[key] = self._load(str(key)).requires_grad_(False)
        return self._bases[key]

    def make_probe_batch(self) -> Batch:
        """Return one sequence of a few tokens, of which the first two are not targets."""
        vocab_size = len(self._meta_base.get_input_embeddings().weight)
        ids_1T = torch.arange(1, NUM_PROBE_TOKENS + 1)[None] * vocab_size // (NUM_PROBE_TOKENS + 1)
        labels_1T = ids_1T.clone()
        labels_1T[:, :2] = IGNORE_INDEX
        inputs = {"input_ids": ids_1T, "attention_mask": torch.ones_like(ids_1T)}
        return Batch(inputs, labels_1T, 1, NUM_PROBE_TOKENS - 2)

    def _check_is_causal(self, model: nn.Module, batch: Batch) -> None:
        """Reject a model that can see its targets. PaliGemma attends to its whole prompt."""
        ids_1T = batch.inputs["input_ids"]
        other_ids_1T = torch.cat([ids_1T[:, :-1], ids_1T[:, :1]], dim=1)
        with evaluation_mode([model]), torch.no_grad():
            logits, other_logits = (
                model(**{**batch.inputs, "input_ids": ids}).logits[:, :-1].float()
                for ids in (ids_1T, other_ids_1T)
            )
        tolerance = MAX_LEAK if self.options.dtype == "float32" else MAX_HALF_PRECISION_LEAK
        if (logits - other_logits).norm() > tolerance * logits.norm():
            raise UserError(
                f"{self.checkpoint.name} attends to later tokens, so it would learn to copy them",
                "use --task FILE.py:FUNCTION with the inputs that its processor creates",
            )

    def _load_skeleton(self) -> LoadedModel:
        checkpoint = self.checkpoint
        if get_checkpoint_bits(checkpoint.config):
            auto_class = checkpoint.get_auto_class(OBJECTIVE)
            skeleton = make_quantized_skeleton(auto_class, checkpoint.config, self._dtype)
            if generation_config := checkpoint.read_generation_config(checkpoint.directory):
                skeleton.generation_config = generation_config
            return LoadedModel(skeleton)
        if self.options.load_in_4bit:
            return checkpoint.load_weights(
                OBJECTIVE, dtype=self._dtype, device="meta", in_4bit=True
            )
        return checkpoint.load_skeleton(self._dtype)

    def _load(self, device: str | None) -> Any:
        loaded = self.checkpoint.load_weights(
            OBJECTIVE, dtype=self._dtype, device=device, in_4bit=self.options.load_in_4bit
        )
        return self._resize(loaded.model)

    def _resize(self, base: Any) -> Any:
        if self._num_embeddings is not None:
            with seed_global_rngs(0):
                resize_embeddings(base, self._num_embeddings)
        return base

    def _prepare(self, base: Any) -> nn.Module:
        checkpoint = self.checkpoint
        model: nn.Module = base
        if checkpoint.has_adapter:
            model = add_adapter(
                base,
                checkpoint.base_name,
                checkpoint.adapter,
                checkpoint.lora_rank,
                towers=self.towers,
                token_ids=self.tokens.trainable_ids,
            )
            for param in model.parameters():
                if param.requires_grad:  # an adapter may also train the base's biases or layers
                    param.data = param.data.to(torch.float32, copy=True)
        for name, param in model.named_parameters():
            if is_inside(name.removeprefix(PEFT_PREFIX), self.towers):
                param.requires_grad = False
        if self.options.gradient_checkpointing:
            enable_activation_checkpointing(base, getattr(self.options, "device", "cpu"))
        return model.train()


def get_weight_dtype(options: TaskOptions, *, is_frozen: bool) -> torch.dtype:
    """Return the dtype in which a checkpoint's weights are held."""
    dtype: torch.dtype = getattr(torch, options.dtype if is_frozen else "float32")
    return dtype


def _copy_structure(base: nn.Module) -> Any:
    """Copy a model's modules and buffers. The copy's parameters use the memory of the original."""
    memo: dict[int, Any] = {
        id(param): nn.Parameter(param.data, param.requires_grad)
        for param in base.parameters()
        if param.is_floating_point()
    }
    memo |= {id(module): module for module in base.modules() if is_quantized_layer(module)}
    return copy.deepcopy(base, memo)


@dataclass(frozen=True, slots=True, kw_only=True)
class CausalObjective(Objective):
    """The loss of a causal language model, which is computed in chunks if that is exact."""

    models: CausalModels

    @property
    def has_logits_loss(self) -> bool:
        """See `Objective.has_logits_loss`. This loads the model if none has been built."""
        if self.models.loss_check is None:
            self.models.build()
        is_verified = self.models.loss_check is not None and self.models.loss_check.is_cross_entropy
        return is_verified and self.logits_loss is not None

    def forward(self, model: Any, batch: Batch) -> ScoredTargets:
        """Return the loss instead of the logits."""
        return (self.models.chunked_loss or compute_model_loss)(model, batch)


def needs_whole_class(checkpoint: PretrainedModel) -> bool:
    """Return whether a checkpoint's text class cannot stand in for the class with its towers."""
    class_names = checkpoint.class_names
    if class_names is None:
        return False
    saved = checkpoint.saved_adapter
    adapts_whole_class = saved is not None and saved.needs_whole_class(class_names)
    return adapts_whole_class or not class_names.are_equivalent


def prepare_causal_task(
    checkpoint: PretrainedModel, built: PretrainedTask, options: TaskOptions
) -> TrainingTask:
    """Convert a task to the form that the studies use, without loading the model's weights.

    Raises:
        UserError: The checkpoint is unreadable, or does not support the options.
    """
    if needs_whole_class(checkpoint):
        checkpoint = replace(checkpoint, prefers_whole_class=True)
    models = CausalModels(checkpoint, options, built)
    definition = built.definition
    config = checkpoint.config.get_text_config()
    datasets: dict[str, Any] = {"Task.train": models.tokens.train, "Task.test": definition.test}
    train, test = (
        CollatedDataset(
            name=name,
            dataset=dataset,
            indices=np.arange(len(dataset)),
            collate=definition.collate or collate_examples,
            input_format=InputFormat(),
            num_classes=models.vocab_size,
        )
        for name, dataset in datasets.items()
    )
    validation = None
    if (examples := definition.validation) is not None:
        indices = np.arange(len(examples))  # type: ignore[arg-type]
        validation = replace(test, name="Task.validation", dataset=examples, indices=indices)
    _, labels_BT = test.take(spread_indices(len(test), NUM_FORWARD_EXAMPLES))
    has_router_loss = getattr(config, "output_router_logits", False)
    notes = [*models.tokens.notes, *describe_quantization(models.skeleton)]
    class_names = checkpoint.class_names
    if towers := class_names.towers if class_names else models.towers:
        listed = format_truncated_list(towers, MAX_LISTED_TOWERS)
        notes.insert(0, f"only the language model is trained; these stay unchanged: {listed}")
    if has_router_loss:
        notes.append(BatchDivisionNote(f"the loss includes a router loss, so {DIVISION}"))
    return TrainingTask(
        name=checkpoint.name,
        train=train,
        test=test,
        validation=validation,
        num_classes=models.vocab_size,
        source=built.source,
        build=models.build,
        causal_models=models,
        export=PretrainedExport(
            checkpoint,
            OBJECTIVE,
            models.tokens.end_ids,
            has_new_template=options.chat_template is not None,
        ),
        vmap_safe=False,
        objective=CausalObjective(
            models=models,
            label_key="labels",
            logits_loss=None if has_router_loss else NEXT_TOKEN.cross_entropy,
            labels=NEXT_TOKEN,
            denominator=LabelWeight(NEXT_TOKEN),
        ),
        is_custom=True,
        has_slow_dataset=True,
        outputs_per_example=labels_BT.shape[1] * models.vocab_size,
        notes=(*models.loading_notes, *notes),
    )
