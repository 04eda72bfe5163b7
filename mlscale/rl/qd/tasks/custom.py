"""Custom quality-diversity tasks, given as `FILE.py:FUNCTION` or `module:function`."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import MlscaleError, UserError
from mlscale.core.user_code.loading import get_user_function, load_user_module
from mlscale.rl.qd.cells import parse_cells
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.tasks.base import BehaviorDescriptor, TaskEvaluation
from mlscale.rl.qd.tasks.config import UNIT_BOUNDS, expand_descriptor_bounds
from mlscale.rl.qd.tasks.outputs import FloatArray, convert_outputs, convert_outputs_to_numpy
from mlscale.rl.qd.tasks.user_task import UserTask, find_generators

if TYPE_CHECKING:
    from torch import Tensor


TASK_SIGNATURE_HINT = (
    "the function must take genomes (B, D) and return fitness (B,) and descriptors (B, K)"
)
ONE_SOLUTION_HINT = (
    "the function works on one solution, but must accept a batch: genomes (B, D). To loop over "
    "it, pass a function that returns tuple(zip(*map(evaluate_one, genomes)))"
)


class CustomTask(UserTask):
    """Task that wraps a user-supplied function from genomes to fitness and descriptors.

    Raises:
        UserError: The function cannot be loaded, `--genes` is missing, or `--cells` and `--bounds`
            are inconsistent.
    """

    def __init__(self, config: RunConfig) -> None:
        self.name = config.task
        self.is_offset_known = config.offset is not None
        location, _, function_name = config.task.rpartition(":")
        if not function_name:
            raise UserError(
                f"--task {config.task} does not name a function",
                "expected FILE.py:FUNCTION or module:function",
            )
        module = load_user_module(location, "--task")
        self._function = get_user_function(module, config.task, "--task")
        self.uses_tensors = any(map(_comes_from_torch, vars(module).values()))
        self.generators = find_generators(_iter_visible_values(module, self._function))
        lows, highs = config.gene_bounds[::2], config.gene_bounds[1::2]
        if len(lows) > 1:
            self.num_genes = len(lows)
            self.gene_bounds = (lows, highs)
        elif config.genes is not None:
            self.num_genes = config.genes
            self.gene_bounds = (lows[0], highs[0])
        else:
            raise UserError(
                "--genes is required for a custom task",
                "set it to the genome length that the function expects",
            )
        self.descriptors = _build_descriptors(config.cells, config.bounds or UNIT_BOUNDS)
        self._has_evaluated_batch = False

    def evaluate(self, genomes_BD: Tensor) -> TaskEvaluation:
        """Call the function, and validate and convert its output.

        Raises:
            UserError: The function raises, or returns values of the wrong type or shape.
        """
        import torch

        if not self.uses_tensors:
            return super().evaluate(genomes_BD)
        with self._explain_one_solution_function(genomes_BD):
            fitness_B, descriptors_BK = convert_outputs(
                *self._call(genomes_BD.clone(memory_format=torch.contiguous_format)),
                num=len(genomes_BD),
                num_descriptors=len(self.descriptors),
                device=genomes_BD.device,
                source=f"{self.name} returned",
            )
        # The function may write the results of its next call to the same tensors.
        return TaskEvaluation(fitness_B.clone(), descriptors_BK.clone())

    def evaluate_array(self, genomes_BD: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Call a function that takes NumPy arrays. See `evaluate`."""
        with self._explain_one_solution_function(genomes_BD):
            return self._call_and_convert(genomes_BD.copy(), len(genomes_BD))

    def _call_and_convert(
        self, genomes: Tensor | FloatArray, num: int
    ) -> tuple[FloatArray, FloatArray]:
        return convert_outputs_to_numpy(
            *self._call(genomes),
            num=num,
            num_descriptors=len(self.descriptors),
            source=f"{self.name} returned",
        )

    @contextlib.contextmanager
    def _explain_one_solution_function(self, genomes_BD: Tensor | FloatArray) -> Iterator[None]:
        """If the first batch fails, test whether the function expects one genome of shape (D,)."""
        try:
            yield
        except UserError as error:
            if not self._has_evaluated_batch and self._accepts_only_one_solution(genomes_BD):
                error.hint = ONE_SOLUTION_HINT
            raise
        self._has_evaluated_batch = True

    def _accepts_only_one_solution(self, genomes_BD: Tensor | FloatArray) -> bool:
        """Return whether the function accepts the first genome, but not a batch of its copies."""
        # In a batch as large as D or K, a mix-up of the axes could go unnoticed.
        num = min({3, 4, 5} - {self.num_genes, len(self.descriptors)})
        try:
            self._call_and_convert(genomes_BD[[0]][0], 1)  # indexing with a list copies
        except MlscaleError:
            return False
        try:
            self._call_and_convert(genomes_BD[[0] * num], num)
        except MlscaleError:
            return True
        return False

    def _call(self, genomes_BD: Tensor | FloatArray) -> tuple[Any, Any]:
        """Call the function on a copy of the genomes, which it may modify."""
        try:
            output = self._function(genomes_BD)
        except (Exception, SystemExit) as error:
            if isinstance(error, TypeError) and not getattr(error.__traceback__, "tb_next", None):
                raise UserError(f"cannot call {self.name}: {error}", TASK_SIGNATURE_HINT) from error
            raise self.translate_error(error) from error
        if not isinstance(output, tuple | list) or len(output) != 2:
            raise UserError(
                f"{self.name} returned {_describe_output(output)}; expected a (fitness, "
                "descriptors) pair",
                TASK_SIGNATURE_HINT,
            )
        return output[0], output[1]


def _describe_output(output: object) -> str:
    if isinstance(output, tuple | list):
        return f"{len(output)} values"
    return f"a {type(output).__name__}"


def _build_descriptors(cells: str, bounds: tuple[float, ...]) -> tuple[BehaviorDescriptor, ...]:
    """Build a custom task's descriptors, inferring their number from `--cells` or `--bounds`."""
    shape = parse_cells(cells)
    num = len(bounds) // 2 if isinstance(shape, int) else len(shape)
    if isinstance(shape, int) and num == 1:
        raise UserError(
            f"cannot infer the number of descriptors from --cells {cells}",
            "pass one LOW,HIGH pair per descriptor to --bounds, e.g. 0,1,0,1",
        )
    pairs = expand_descriptor_bounds(bounds, num)
    return tuple(BehaviorDescriptor(f"descriptor {k}", *pair) for k, pair in enumerate(pairs))


def _iter_visible_values(module: ModuleType, function: Callable[..., Any]) -> Iterator[object]:
    """Yield the module-level values of a function's modules, and its own attributes."""
    yield from vars(module).values()
    defining_module = sys.modules.get(getattr(function, "__module__", None) or "")
    for owner in (defining_module, getattr(function, "__self__", function)):
        yield from getattr(owner, "__dict__", {}).values()
    yield from getattr(function, "__defaults__", None) or ()


def _comes_from_torch(value: object) -> bool:
    """Return whether a module attribute is a torch module or an object defined in torch."""
    names = (getattr(value, "__module__", None), getattr(value, "__name__", None))
    return any(str(name).partition(".")[0] == "torch" for name in names)
