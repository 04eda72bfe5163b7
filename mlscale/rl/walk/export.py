"""`mlscale walk export`: export a policy to ONNX, with the metadata that a controller needs.

The graph takes unscaled observations and applies the scaling itself. The metadata uses mjlab's key
names and comma-separated values, so tools that read mjlab exports can read this file.
"""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.results import Result
from mlscale.rl.walk.policy import NUM_ACTIONS
from mlscale.rl.walk.robot_batch import ACTION_SCALE
from mlscale.rl.walk.trained import load_trained_policy

if TYPE_CHECKING:
    from collections.abc import Iterable

    from mlscale.core.runs import Run
    from mlscale.rl.walk.config import ExportConfig
    from mlscale.rl.walk.trained import TrainedPolicy

ONNX_FILE = "policy.onnx"
ONNX_OPSET, ONNX_IR_VERSION = 17, 10
"""ONNX opset and IR versions, kept old enough for the runtimes deployed on robots."""


def run(config: ExportConfig, run: Run) -> Result:
    """Write `policy.onnx` to the run directory.

    Raises:
        UserError: The source is not a `walk train` run or has no checkpoint, or the `onnx` extra is
            not installed.
    """
    if importlib.util.find_spec("onnx") is None:
        raise UserError(
            "exporting a policy requires the 'onnx' extra", "pip install 'mlscale[onnx]'"
        )
    trained = load_trained_policy(config.run)
    metadata = build_onnx_metadata(trained)
    run.write(ONNX_FILE, policy_to_onnx(trained, metadata))
    return Result(
        study=run.study,
        protocol={"samples": trained.samples, "input": "observation", "output": "action"},
        tables={"metadata": metadata},
    )


def build_onnx_metadata(trained: TrainedPolicy) -> dict[str, str]:
    """Build the ONNX metadata: joint order, PD gains, default pose and observation layout."""
    robot, terms = trained.robot, trained.layout.actor_terms
    return {
        "joint_names": ",".join(robot.joints),
        "joint_stiffness": _join_floats(robot.stiffness_12),
        "joint_damping": _join_floats(robot.damping_12),
        "default_joint_pos": _join_floats(robot.home_12),
        "action_scale": _join_floats([ACTION_SCALE] * NUM_ACTIONS),
        "command_names": "velocity",
        "observation_names": ",".join(part.name for part in terms),
        # The graph scales observations itself, so the caller must not scale them.
        "observation_terms_scale": _join_floats([1.0] * len(terms)),
    }


def _join_floats(values: Iterable[float]) -> str:
    return ",".join(f"{float(value):.6g}" for value in values)


def policy_to_onnx(trained: TrainedPolicy, metadata: dict[str, str]) -> bytes:
    """Serialize the policy as an ONNX graph: observation scaling followed by the actor MLP."""
    import numpy as np
    import onnx
    from onnx import helper, numpy_helper
    from torch import nn

    scales = [scale for term in trained.layout.actor_terms for scale in term.element_scales]
    weights = [numpy_helper.from_array(np.array(scales, np.float32), "scales")]
    nodes: list[Any] = [helper.make_node("Mul", ["observation", "scales"], ["scaled"])]
    last, name = len(trained.policy) - 1, "scaled"
    for k, layer in enumerate(trained.policy):
        output = "action" if k == last else f"layer{k}"
        if isinstance(layer, nn.Linear):
            parts = {f"weight{k}": layer.weight, f"bias{k}": layer.bias}
            weights += [
                numpy_helper.from_array(param.detach().numpy(), part)
                for part, param in parts.items()
            ]
            nodes.append(helper.make_node("Gemm", [name, *parts], [output], transB=1))
        else:
            nodes.append(helper.make_node("Elu", [name], [output]))
        name = output
    dtype = onnx.TensorProto.FLOAT
    graph = helper.make_graph(
        nodes,
        "walk",
        [helper.make_tensor_value_info("observation", dtype, ["batch", len(scales)])],
        [helper.make_tensor_value_info("action", dtype, ["batch", NUM_ACTIONS])],
        weights,
    )
    opsets = [helper.make_opsetid("", ONNX_OPSET)]
    model = helper.make_model(graph, opset_imports=opsets, ir_version=ONNX_IR_VERSION)
    helper.set_model_props(model, metadata)
    onnx.checker.check_model(model)
    return bytes(model.SerializeToString())
