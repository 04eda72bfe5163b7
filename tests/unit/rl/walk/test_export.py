import numpy as np
import pytest
import torch

from mlscale.rl.walk.config import TrainConfig
from mlscale.rl.walk.export import metadata_of, to_onnx
from mlscale.rl.walk.policy import make_networks
from mlscale.rl.walk.trained import Trained
from mlscale.rl.walk.walkers import scales_48

onnx = pytest.importorskip("onnx")
runtime = pytest.importorskip("onnxruntime")


def test_the_file_acts_as_torch_does_on_observations_in_plain_units(robot):
    config = TrainConfig()
    trained = Trained(config, 0, robot, make_networks(config.learn, seed=1).actor)
    raw = torch.randn(7, 48, generator=torch.Generator().manual_seed(0))
    session = runtime.InferenceSession(to_onnx(trained, metadata_of(robot)))
    (actions,) = session.run(None, {"observation": raw.numpy()})
    with torch.no_grad():
        expected = trained.policy(raw * torch.tensor(scales_48()))
    np.testing.assert_allclose(actions, expected, atol=1e-5)

    metadata = session.get_modelmeta().custom_metadata_map
    assert metadata["joint_names"].split(",") == list(robot.joints)
    assert [float(one) for one in metadata["default_joint_pos"].split(",")] == [0, 0.8, -1.5] * 4
    assert set(metadata["joint_stiffness"].split(",")) == {"30"}
    assert set(metadata["observation_terms_scale"].split(",")) == {"1"}
    assert metadata["observation_names"].startswith("base_lin_vel,base_ang_vel,projected_gravity")
