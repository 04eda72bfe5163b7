import numpy as np
import pytest
import torch

from mlscale.rl.walk.config import TrainConfig
from mlscale.rl.walk.export import build_onnx_metadata, policy_to_onnx
from mlscale.rl.walk.policy import make_actor_critic
from mlscale.rl.walk.robot_batch import get_observation_scales
from mlscale.rl.walk.trained import TrainedPolicy

onnx = pytest.importorskip("onnx")
runtime = pytest.importorskip("onnxruntime")


def test_onnx_export_matches_torch_policy_on_unscaled_observations(robot):
    config = TrainConfig()
    trained = TrainedPolicy(config, 0, robot, make_actor_critic(config.learn, seed=1).actor)
    raw = torch.randn(7, 48, generator=torch.Generator().manual_seed(0))
    session = runtime.InferenceSession(policy_to_onnx(trained, build_onnx_metadata(robot)))
    (actions,) = session.run(None, {"observation": raw.numpy()})
    with torch.no_grad():
        expected = trained.policy(raw * torch.tensor(get_observation_scales()))
    np.testing.assert_allclose(actions, expected, atol=1e-5)

    metadata = session.get_modelmeta().custom_metadata_map
    assert metadata["joint_names"].split(",") == list(robot.joints)
    assert [float(angle) for angle in metadata["default_joint_pos"].split(",")] == [
        0,
        0.8,
        -1.5,
    ] * 4
    assert set(metadata["joint_stiffness"].split(",")) == {"30"}
    assert set(metadata["observation_terms_scale"].split(",")) == {"1"}
    assert metadata["observation_names"].startswith("base_lin_vel,base_ang_vel,projected_gravity")
