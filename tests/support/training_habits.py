"""What training scripts and callbacks do with their model, independently of the framework.

`habit_runs.py` calls these hooks from each framework's own. The loss is linear, so with local SGD
the mean of the replicas equals DDP's model at every step, and whatever a habit records must be the
same under both.
"""

from __future__ import annotations

import copy
import io
from typing import ClassVar

import torch
import torch.distributed as dist
from torch import nn

STEPS_PER_EPOCH, EPOCHS = 5, 3
STEPS = STEPS_PER_EPOCH * EPOCHS
HABITS = {}


class Network(nn.Module):
    """A student whose gradient depends only on the rank, and a frozen teacher."""

    def __init__(self):
        super().__init__()
        self.student = nn.Linear(2, 2)
        self.teacher = nn.Linear(2, 2).requires_grad_(False)
        self.register_buffer("temperature", torch.ones(1))
        for param in self.parameters():
            nn.init.constant_(param, 0.5)

    def forward(self, x):
        return self.student(x)

    def merge(self):
        """Add a product of trained weights to frozen ones, as a LoRA layer does."""
        self.teacher.weight.data += self.student.weight.data @ self.student.weight.data

    def unmerge(self):
        self.teacher.weight.data -= self.student.weight.data @ self.student.weight.data


class Habit:
    """A script that only trains, validates and saves.

    Attributes:
        run: Has `model`, `step`, `is_main`, `record(name, value)`, `stop()` and `state_dict()`.
    """

    frameworks = ("loop", "accelerate", "transformers", "lightning")
    error = None
    """A part of the `UserError` that gossip must raise on every rank."""
    keeps_replicas = False
    """Whether each rank must train on the same weights as without the habit."""
    accumulation = 1
    resumes = False
    options: ClassVar = {"algorithm": "local", "inner_steps": 4}
    """The arguments of `Gossip`."""

    def __init_subclass__(cls):
        if not cls.__name__.startswith("_"):
            HABITS[cls.__name__] = cls

    def __init__(self, run):
        self.run = run

    @property
    def params(self):
        return list(self.run.model.student.parameters())

    def split_parameters(self):
        """Return the parameters of each optimizer that the framework is given."""
        return [self.params]

    def on_train_start(self): ...
    def on_step_start(self): ...
    def on_forward(self): ...
    def on_step_end(self): ...
    def on_validation_start(self): ...
    def on_validation_end(self): ...
    def on_save(self): ...
    def on_epoch_end(self): ...
    def on_train_end(self): ...

    def store(self):
        self.stored = [param.detach().clone() for param in self.params]

    def write(self, values):
        for param, value in zip(self.params, values, strict=True):
            param.data.copy_(value)

    def write_constant(self):
        self.write([torch.tensor(7.0), torch.tensor(-3.0)])


class Plain(Habit):
    pass


class GradientAccumulation(Habit):
    accumulation = 2


class ResumeFromCheckpoint(Habit):
    resumes = True


class AllReduceLossForLogging(Habit):
    keeps_replicas = True

    def on_step_end(self):
        dist.all_reduce(value := torch.tensor([1.0 + dist.get_rank()]))
        self.run.record("loss", value)


class EarlyStopping(Habit):
    def on_step_end(self):
        if self.run.step == STEPS_PER_EPOCH + 2:
            self.run.stop()


class _Ema(Habit):
    """Each rank's EMA follows its replica, so only the mean over the ranks equals DDP's."""

    keeps_replicas = True

    def on_train_start(self):
        self.ema = [param.detach().clone() for param in self.params]

    def on_step_end(self):
        for average, param in zip(self.ema, self.params, strict=True):
            average.lerp_(param.detach(), 0.25)


class EmaCopiedInForValidation(_Ema):
    def on_validation_start(self):
        self.store()
        self.write(self.ema)

    def on_validation_end(self):
        self.write(self.stored)


class EmaAssignedToDataForValidation(_Ema):
    def on_validation_start(self):
        self.stored = [param.data for param in self.params]
        for param, average in zip(self.params, self.ema, strict=True):
            param.data = average

    def on_validation_end(self):
        for param, data in zip(self.params, self.stored, strict=True):
            param.data = data


class EmaExchangedWithWeights(_Ema):
    def on_validation_start(self):
        self.store()
        self.write(self.ema)
        self.ema = self.stored

    on_validation_end = on_validation_start


class EmaAssignedAfterLastStepOfEpoch(EmaAssignedToDataForValidation):
    def on_step_end(self):
        super().on_step_end()
        if self.run.step % STEPS_PER_EPOCH == 0:
            super().on_validation_start()

    def on_validation_start(self): ...


class EmaRestoredAtNextStep(_Ema):
    frameworks = ("accelerate", "transformers", "lightning")  # `use_mean` has ended by then
    stored = None

    def on_validation_start(self):
        self.store()
        self.write(self.ema)

    def on_step_start(self):
        if self.stored:
            self.write(self.stored)
        self.stored = None

    on_train_end = on_step_start


class ExportAfterRestoringReplica(Habit):
    keeps_replicas = True

    def on_step_end(self):
        if self.run.step % STEPS_PER_EPOCH == 0:
            self.store()
            self.write_constant()

    def on_validation_end(self):
        self.write(self.stored)
        self.run.record("export", self.run.state_dict())


class MainProcessExportsOtherWeights(Habit):
    """As the scripts of Diffusers do with their EMA."""

    keeps_replicas = True

    def on_save(self):
        if self.run.is_main:
            self.store()
            self.write_constant()
            self.run.record("export", self.run.model.state_dict())
            self.write(self.stored)


class RestoreBestWeightsAtEnd(Habit):
    best = None

    def on_validation_end(self):
        self.best = self.best or copy.deepcopy(self.run.model.state_dict())

    def on_train_end(self):
        self.run.model.load_state_dict(self.best)


class LoadWeightsAfterLastStep(Habit):
    def on_step_end(self):
        if self.run.step == STEPS:
            self.write_constant()


class MainProcessLoadsWeightsAfterLastStep(Habit):
    frameworks = ("accelerate", "transformers", "lightning")

    def on_step_end(self):
        if self.run.is_main and self.run.step == STEPS:
            self.run.model.load_state_dict(Network().state_dict())


class ExportAfterLoadingAndRestoring(ExportAfterRestoringReplica):
    def write_constant(self):
        self.run.model.load_state_dict(Network().state_dict())


class LoadWeightsAtStart(Habit):
    def on_train_start(self):
        self.write_constant()


class RollBackToFirstEpoch(Habit):
    first = None

    def on_epoch_end(self):
        self.first = self.first or copy.deepcopy(self.run.model.state_dict())
        self.run.model.load_state_dict(self.first)


class AverageSnapshotsAtEnd(Habit):
    def on_train_start(self):
        self.snapshots = []

    def on_epoch_end(self):
        self.snapshots.append([param.detach().clone() for param in self.params])

    def on_train_end(self):
        self.write([torch.stack(values).mean(0) for values in zip(*self.snapshots, strict=True)])


class ClampAfterEachEpoch(Habit):
    def on_epoch_end(self):
        self.run.model.student.weight.data.clamp_(max=2.0)


class ReinitializeHeadAfterEachEpoch(Habit):
    def on_epoch_end(self):
        nn.init.zeros_(self.run.model.student.bias)


class PruningMaskAfterEachStep(Habit):
    def on_step_end(self):
        with torch.no_grad():
            self.run.model.student.weight.mul_(torch.eye(2))


class DecayWeightsBeforeEachStep(Habit):
    def on_step_start(self):
        for param in self.params:
            param.data = param.data * 0.9


class AnnealBufferAfterEachEpoch(Habit):
    def on_epoch_end(self):
        self.run.model.temperature.mul_(0.5)


class LearnBuffersInForward(Habit):
    """A codebook that starts from the first batch, a running mean and a counter, all by rank."""

    def __init__(self, run):
        super().__init__(run)
        run.model.register_buffer("codebook", torch.zeros(2))
        run.model.register_buffer("mean_input", torch.zeros(()))
        run.model.register_buffer("count", torch.tensor(0))
        run.model.register_forward_pre_hook(self.learn)

    def learn(self, model, inputs):
        if torch.is_grad_enabled():
            if not model.count:
                model.codebook.data.copy_(inputs[0])
            model.mean_input = 0.75 * model.mean_input + 0.25 * inputs[0].mean()
            model.count += 1 + dist.get_rank()

    def on_train_end(self):
        if self.run.options is None:  # DDP would do this in its next forward pass.
            for buffer in self.run.model.buffers():
                dist.broadcast(buffer, 0)


class LearnBuffersResumed(LearnBuffersInForward):
    resumes = True


class LearnBuffersWithAllReduce(LearnBuffersInForward):
    """Each forward pass must see the same buffers as under DDP."""

    options: ClassVar = {"algorithm": "allreduce"}

    def learn(self, model, inputs):
        if torch.is_grad_enabled():
            self.run.record("buffers", dict(model.named_buffers()))
        super().learn(model, inputs)


class TwoOptimizers(Habit):
    frameworks = ("loop", "accelerate")

    def split_parameters(self):
        return [[param] for param in self.params]


class TwoOptimizersWithAllReduceResumed(TwoOptimizers):
    options: ClassVar = {"algorithm": "allreduce"}
    resumes, accumulation = True, 2


class SecondOptimizerInCallback(Habit):
    error = "was given only another optimizer"

    def split_parameters(self):
        return [self.params[:1]]

    def on_step_end(self):
        torch.optim.SGD(self.params[1:]).step()


class MomentumTeacher(Habit):
    keeps_replicas = True

    def on_step_end(self):
        for teacher, param in zip(self.run.model.teacher.parameters(), self.params, strict=True):
            teacher.data.lerp_(param.data, 0.25)


class MomentumTeacherResumed(MomentumTeacher):
    keeps_replicas, resumes = False, True


class TargetNetworkEveryThirdStep(Habit):
    """As TRL's callback for the reference model does."""

    def on_step_end(self):
        if self.run.step % 3 == 0:
            for target, param in zip(self.run.model.teacher.parameters(), self.params, strict=True):
                target.data.copy_(param.data)


class FlattenParametersInForward(Habit):
    """cuDNN moves the weights of a recurrent layer to new memory."""

    keeps_replicas = True

    def on_forward(self):
        for param in self.params:
            param.data = param.data.clone()


class MainProcessExportsOnSave(Habit):
    keeps_replicas = True

    def on_save(self):
        if self.run.is_main:
            self.run.record("export", self.run.model.state_dict())


class MainProcessReadsWeightsAfterEachEpoch(Habit):
    keeps_replicas = True

    def on_epoch_end(self):
        if self.run.is_main:
            self.run.record("export", self.run.model.student.weight)


class MainProcessPicklesModelAfterValidation(Habit):
    def on_validation_end(self):
        if self.run.is_main:
            torch.save(self.run.model.student, file := io.BytesIO())
            loaded = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
            self.run.record("export", loaded.weight)


class MainProcessExportsAtEnd(Habit):
    def on_train_end(self):
        if self.run.is_main:
            self.run.record("export", self.run.model.state_dict())


class ExportCopyInDoublePrecision(Habit):
    keeps_replicas = True

    def on_epoch_end(self):
        self.run.record("export", copy.deepcopy(self.run.model).double().state_dict())


class ExportEveryThirdStep(Habit):
    keeps_replicas = True

    def on_step_end(self):
        if self.run.step % 3 == 0:
            self.run.record("export", self.run.state_dict())


class ExportSubmoduleEveryThirdStep(Habit):
    frameworks = ("accelerate", "transformers", "lightning")

    def on_step_end(self):
        if self.run.step % 3 == 0:
            self.run.record("export", self.run.model.student.state_dict())


class GenerateSamplesEveryThirdStep(Habit):
    frameworks = ("accelerate", "transformers", "lightning")
    keeps_replicas = True

    def on_step_end(self):
        if self.run.step % 3 == 0:
            with torch.no_grad():
                self.run.record("samples", self.run.model.eval().student(torch.ones(2)))
            self.run.model.train()


class ExportCopyEveryThirdStep(Habit):
    frameworks = ("accelerate", "transformers", "lightning")
    keeps_replicas = True

    def on_step_end(self):
        if self.run.step % 3 == 0:
            self.run.record("export", copy.deepcopy(self.run.model).state_dict())


class MergeAdapterForEvaluation(Habit):
    frameworks = ("accelerate", "transformers", "lightning")

    def on_step_end(self):
        if self.run.step % 3 == 0:
            self.run.model.merge()
            self.run.record("export", self.run.model.state_dict())
            self.run.model.unmerge()


class MainProcessExportsEveryThirdStep(ExportEveryThirdStep):
    """As nanoGPT does. The other ranks have moved on, so there is no mean of this step."""

    error = "after step 3, but rank 1 is in"

    def on_step_end(self):
        if self.run.is_main:
            super().on_step_end()


class MainProcessGeneratesEveryThirdStep(GenerateSamplesEveryThirdStep):
    error = "rank 0 is in an evaluation of the model after step 3"

    def on_step_end(self):
        if self.run.is_main:
            super().on_step_end()


class MainProcessExportsAfterLastStepOfEpoch(ExportEveryThirdStep):
    frameworks = ("accelerate", "transformers", "lightning")

    def on_step_end(self):
        if self.run.is_main and self.run.step % STEPS_PER_EPOCH == 0:
            self.run.record("export", self.run.state_dict())


class OneRankStopsEarly(Habit):
    frameworks = ("loop", "accelerate", "transformers")  # Lightning stops all ranks
    error = "after step 2"

    def on_step_end(self):
        if self.run.step == 2 and not self.run.is_main:
            self.run.stop()
