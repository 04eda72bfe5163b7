"""Policies saved with torch.export: static and dynamic batch sizes, and invalid files."""

import logging
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from matrix import pairwise
from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.actions import get_action_sets
from mlscale.rl.atari.agents.base import Task
from mlscale.rl.atari.agents.exported import load_exported_agent
from mlscale.rl.atari.agents.registry import choose_observation, find_agent

PONG = (0, 1, 3, 4, 11, 12)
MINIMAL_TASK = Task(game="pong", action_ids=PONG)
FULL_TASK = Task(game="pong", action_ids=tuple(range(18)))
FRAMES = torch.zeros((2, 4, 84, 84), dtype=torch.uint8)

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")


class Policy(nn.Module):
    """A policy whose greedy action is the value of the newest frame's first pixel."""

    def __init__(self, num_outputs: int = 6) -> None:
        super().__init__()
        self.register_buffer("outputs", torch.arange(num_outputs, dtype=torch.float32))

    def forward(self, frames_NFHW: Tensor) -> Tensor:
        pixel_N1 = frames_NFHW[:, 3, 0, 0].float()[:, None]
        return -((self.outputs - pixel_N1) ** 2)


class TuplePolicy(Policy):
    def forward(self, frames_NFHW: Tensor) -> tuple[Tensor]:  # type: ignore[override]
        return (super().forward(frames_NFHW),)


class ScalarPolicy(Policy):
    def forward(self, frames_NFHW: Tensor) -> Tensor:
        return super().forward(frames_NFHW).sum()


class FlatPolicy(Policy):
    def forward(self, frames_NFHW: Tensor) -> Tensor:
        return super().forward(frames_NFHW).sum(dim=1)


def export_policy(path: Path, module: nn.Module, *inputs: object, dynamic: bool = False) -> Path:
    # Older versions of torch cannot export these policies with an unbounded batch size.
    shapes = ({0: torch.export.Dim("num", max=1 << 16)},) if dynamic else None
    program = torch.export.export(module, inputs or (FRAMES,), dynamic_shapes=shapes)
    torch.export.save(program, path)
    return path


def make_frames(*pixels: int) -> np.ndarray:
    frames_NFHW = np.full((len(pixels), 4, 84, 84), 200, np.uint8)
    frames_NFHW[:, 3, 0, 0] = pixels
    return frames_NFHW


@pytest.mark.parametrize(
    ("pixels", "dynamic"),
    pairwise([(4,), (5, 0), (3, 1, 2), (0, 1, 2, 3, 4), (5,) * 6], [True, False]),
)
def test_exported_agent_accepts_any_batch_size(
    tmp_path: Path, dynamic: bool, pixels: tuple[int, ...]
) -> None:
    path = export_policy(tmp_path / "p.pt2", Policy(), dynamic=dynamic)
    agent = load_exported_agent(path, MINIMAL_TASK)
    agent.reset(len(pixels))
    assert agent.act(make_frames(*pixels)).tolist() == list(pixels)
    agent = load_exported_agent(path, FULL_TASK)
    assert agent.act(make_frames(*pixels)).tolist() == [PONG[pixel] for pixel in pixels]


def test_exported_agent_with_static_batch_matches_per_row_inference(tmp_path: Path) -> None:
    """Padding the last batch does not affect the other rows."""
    torch.manual_seed(0)
    network = nn.Sequential(nn.Flatten(), nn.Linear(4 * 84 * 84, 6))

    class Network(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.network = network

        def forward(self, frames_NFHW: Tensor) -> Tensor:
            values: Tensor = self.network(frames_NFHW / 255)
            return values

    threes = torch.zeros((3, 4, 84, 84), dtype=torch.uint8)
    agent = load_exported_agent(export_policy(tmp_path / "p.pt2", Network(), threes), MINIMAL_TASK)
    generator = np.random.default_rng(0)
    frames_NFHW = generator.integers(256, size=(7, 4, 84, 84), dtype=np.uint8)
    frames_NFHW[generator.random(frames_NFHW.shape) < 0.99] = (
        0  # sparse frames make the rows differ
    )
    with torch.no_grad():
        per_row = [int(network(torch.from_numpy(row[None]) / 255).argmax()) for row in frames_NFHW]
    assert len(set(per_row)) > 1
    for num_envs in range(1, 8):
        assert agent.act(frames_NFHW[:num_envs]).tolist() == per_row[:num_envs]


def test_exported_full_action_policy_takes_best_action_of_minimal_set(tmp_path: Path) -> None:
    agent = load_exported_agent(
        export_policy(tmp_path / "p.pt2", Policy(18), dynamic=True), MINIMAL_TASK
    )
    # The legal output (0, 1, 3, 4, 11 or 12) nearest to the pixel, as a task index from 0 to 5.
    assert agent.act(make_frames(17, 9, 11, 5)).tolist() == [5, 4, 4, 3]


def test_exported_agent_uses_nine_legal_actions_in_skiing(tmp_path: Path) -> None:
    task = Task(game="skiing", action_ids=get_action_sets("skiing").legal)
    agent = load_exported_agent(export_policy(tmp_path / "p.pt2", Policy(18), dynamic=True), task)
    assert agent.act(make_frames(0, 1, 2, 9, 17)).tolist() == [0, 0, 1, 8, 8]


def get_load_error(path: Path) -> tuple[str, str | None]:
    with pytest.raises(UserError) as caught:
        load_exported_agent(path, MINIMAL_TASK)
    assert "\n" not in caught.value.message
    return caught.value.message.replace(str(path), "p.pt2"), caught.value.hint


@pytest.mark.parametrize(
    "inputs",
    [
        (FRAMES.float(),),
        (FRAMES, torch.tensor(2.0)),
        (FRAMES, 2.0),
    ],
    ids=["dtype", "two tensors", "a tensor and a number"],
)
def test_load_exported_agent_rejects_wrong_input_signature(
    tmp_path: Path, inputs: tuple[object, ...]
) -> None:
    class Any(nn.Module):
        def forward(self, frames: Tensor, scale: float | Tensor = 1.0) -> Tensor:
            return frames.float().flatten(1)[:, :6] * scale

    path = export_policy(tmp_path / "p.pt2", Any(), *inputs)
    message, hint = get_load_error(path)
    assert message == "p.pt2 must take one batch of uint8 observations as its only input"
    assert "dtype=torch.uint8" in str(hint)


class FirstValues(nn.Module):
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs.flatten(1)[:, :6].float()


@pytest.mark.parametrize(
    ("shape", "dynamic", "expected"),
    [((3, 64, 64), False, "rgb:3x64x64"), ((128,), True, "ram:128")],
)
def test_exported_program_declares_observation_from_input_shape(
    tmp_path: Path, shape: tuple[int, ...], dynamic: bool, expected: str
) -> None:
    example = torch.zeros((2, *shape), dtype=torch.uint8)
    path = export_policy(tmp_path / "p.pt2", FirstValues(), example, dynamic=dynamic)
    entry = find_agent(str(path), trust=True)
    agent = entry.factory(MINIMAL_TASK)
    assert entry.observation == str(choose_observation(entry, "", agent)) == expected
    inputs = np.zeros((3, *shape), np.uint8)
    inputs.reshape(3, -1)[range(3), [5, 1, 3]] = 1
    assert agent.act(inputs).tolist() == [5, 1, 3]
    with pytest.raises(UserError, match="grayscale:4x84x84 conflicts with"):
        find_agent(str(path), trust=True, observation="grayscale:4x84x84")


def test_exported_program_with_dynamic_frame_size_follows_option(tmp_path: Path) -> None:
    class Pooled(nn.Module):
        def forward(self, frames: Tensor) -> Tensor:
            return frames.float().mean(dim=(2, 3))

    auto = torch.export.Dim.AUTO
    example = torch.zeros((2, 4, 64, 48), dtype=torch.uint8)
    program = torch.export.export(Pooled(), (example,), dynamic_shapes=({2: auto, 3: auto},))
    torch.export.save(program, tmp_path / "p.pt2")
    task = Task(game="breakout", action_ids=(0, 1, 3, 4))
    for option, expected in (("", "grayscale:4x64x48"), ("4x32x32", "grayscale:4x32x32")):
        entry = find_agent(str(tmp_path / "p.pt2"), trust=True, observation=option)
        assert str(choose_observation(entry, option, entry.factory(task))) == expected


@pytest.mark.parametrize("dynamic", [True, False])
@pytest.mark.parametrize("module", [TuplePolicy, ScalarPolicy, FlatPolicy])
def test_load_exported_agent_rejects_wrong_output_shape(
    tmp_path: Path, module: type[Policy], dynamic: bool
) -> None:
    path = export_policy(tmp_path / "p.pt2", module(), dynamic=dynamic)
    assert get_load_error(path) == (
        "p.pt2 must return one (N, actions) tensor of values or logits",
        None,
    )


def test_load_exported_agent_rejects_policy_for_other_game(tmp_path: Path) -> None:
    path = export_policy(tmp_path / "p.pt2", Policy(5), dynamic=True)
    assert "5 actions, but pong has 6" in get_load_error(path)[0]


@pytest.mark.parametrize("content", [b"", b"not a program", b"PK\x03\x04 truncated"])
def test_load_exported_agent_rejects_invalid_file_without_logging(
    tmp_path: Path, content: bytes
) -> None:
    (tmp_path / "p.pt2").write_bytes(content)
    with mock.patch.object(logging.Logger, "handle") as log_record:
        message, hint = get_load_error(tmp_path / "p.pt2")
    assert message.startswith("p.pt2 is not a torch.export program: ")
    assert "torch.export.save" in str(hint)
    log_record.assert_not_called()  # torch would log a warning with a traceback


def test_load_exported_agent_rejects_truncated_file(tmp_path: Path) -> None:
    path = export_policy(tmp_path / "p.pt2", Policy())
    path.write_bytes(path.read_bytes()[:-100])
    assert get_load_error(path)[0].startswith("p.pt2 is not a torch.export program: ")


def test_load_exported_agent_reports_forward_pass_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = export_policy(tmp_path / "p.pt2", Policy())

    def fail(self: nn.Module, *inputs: object) -> None:
        raise RuntimeError("no kernel here\nand a page of advice")

    monkeypatch.setattr(torch.fx.GraphModule, "__call__", fail)
    assert get_load_error(path) == (
        "the forward pass of p.pt2 failed: RuntimeError: no kernel here",
        None,
    )
