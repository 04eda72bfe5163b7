"""Checkpoints of the Transformers `Trainer` that have all replicas of one step, or do not exist."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from transformers import Trainer
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_jit_checkpoint import JITCheckpointCallback
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, rotate_checkpoints

from mlscale.core.system.overrides import override_attribute
from mlscale.decentral.integrations.common_step import CommonStep
from mlscale.decentral.integrations.prepared import save_replica
from mlscale.decentral.integrations.replica import Replica
from mlscale.decentral.integrations.staging import stage_directory

JIT_SAVING_HOOKS = ("on_step_begin", "on_pre_optimizer_step", "on_step_end", "on_epoch_end")


class StagingTrainer(Trainer):
    """Lets the `Trainer` write a checkpoint elsewhere, and moves it into place once it is complete.

    `get_last_checkpoint` would otherwise choose an interrupted one.
    """

    def _save_checkpoint(self: Any, model: Any, trial: Any) -> None:
        save: Any = super()._save_checkpoint
        replica: Replica | None = self._replica
        if replica is None or replica.is_released:
            save(model, trial)
            return
        state, args = self.state, self.args
        run_directory = self._get_output_dir(trial=trial)
        target = Path(run_directory, f"{PREFIX_CHECKPOINT_DIR}-{state.global_step}")
        wait_for_all = partial(replica.calls.meet, "the saving of a checkpoint")
        with (
            stage_directory(target, wait_for_all) as staged,
            override_attribute(self, "_get_output_dir", lambda trial: str(staged.parent)),
            override_attribute(args, "push_to_hub", False),
            override_attribute(args, "save_total_limit", None),
        ):
            save(model, trial)
            if not args.save_only_model:
                save_replica(staged, replica, self._get_replica_objects())
            if state.best_model_checkpoint == str(staged):
                state.best_model_checkpoint = str(target)
                if args.should_save:
                    state.save_to_json(str(staged / TRAINER_STATE_NAME))
        if args.push_to_hub:
            self._push_from_checkpoint(str(target))
        if args.should_save:
            rotate_checkpoints(
                run_directory, args.save_total_limit, state.best_model_checkpoint, use_mtime=True
            )


class JitCheckpoint:
    """Saves for `enable_jit_checkpoint` at a step that all ranks agree on, and stops training.

    Args:
        trainer: The trainer, whose own callback still receives the signal.
        replica: Its replica.
        scope: Lasts as long as the replica.

    Attributes:
        has_saved: Whether the checkpoint was written.
    """

    def __init__(self, trainer: Any, replica: Replica, scope: ExitStack) -> None:
        self._trainer = trainer
        self._managers = []
        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, JITCheckpointCallback) and callback.jit_manager is not None:
                self._managers.append(callback.jit_manager)
                for name in JIT_SAVING_HOOKS:
                    scope.enter_context(override_attribute(callback, name, _do_nothing))
        self._step = CommonStep(replica.calls, "checkpoint", self._is_requested)
        scope.callback(self._step.release)
        self.has_saved = False

    def _is_requested(self) -> bool:
        return any(manager.is_checkpoint_requested for manager in self._managers)

    def save_if_due(self) -> None:
        """Pass the end of a step or an epoch."""
        self._step.run_if_due(self._save)

    def _save(self) -> None:
        trainer = self._trainer
        trainer._sum_input_tokens()
        trainer._save_checkpoint(trainer.model, None)
        trainer.control.should_training_stop = self.has_saved = True
        for manager in self._managers:
            manager.is_checkpoint_requested = False


def _do_nothing(*_args: Any, **_kwargs: Any) -> None:
    """Replace a callback's hook."""
