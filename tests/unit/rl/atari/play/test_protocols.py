"""Parameters of the evaluation protocols."""

import dataclasses

import pytest

from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.play.jobs import resolve_protocol
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS, EvalProtocol


@pytest.mark.parametrize(
    ("name", "sticky_prob", "full_actions", "max_frames", "stuck_frames", "noop_max", "reported"),
    [
        ("saber", 0.25, True, 21_600_000, 18_000, 0, 100),
        ("machado", 0.25, True, 108_000, None, 0, None),
        ("nature", 0.0, False, 108_000, None, 30, None),
        ("atari100k", 0.0, False, 108_000, None, 30, 100),
        ("v5", 0.25, False, 108_000, None, 0, None),
    ],
)
def test_protocol_parameters_match_published_definitions(
    name: str,
    sticky_prob: float,
    full_actions: bool,
    max_frames: int,
    stuck_frames: int | None,
    noop_max: int,
    reported: int | None,
) -> None:
    protocol = EVAL_PROTOCOLS[name]
    assert dataclasses.asdict(protocol) | {"source": ""} == {
        "name": name,
        "sticky_prob": sticky_prob,
        "full_actions": full_actions,
        "max_frames": max_frames,
        "stuck_frames": stuck_frames,
        "noop_max": noop_max,
        "frame_skip": 4,
        "fire": False,
        "reported_episodes": reported,
        "source": "",
    }
    assert protocol.source


def test_protocol_frame_limits_match_durations_at_60_fps() -> None:
    assert EVAL_PROTOCOLS["saber"].max_frames == 100 * 3600 * 60  # 100 hours
    assert EVAL_PROTOCOLS["saber"].stuck_frames == 5 * 60 * 60  # 5 minutes
    assert EVAL_PROTOCOLS["machado"].max_frames == 30 * 60 * 60  # half an hour


def test_protocol_list_is_complete_and_defaults_to_saber() -> None:
    assert list(EVAL_PROTOCOLS) == ["saber", "machado", "nature", "atari100k", "v5"]
    assert EvalConfig(agent="random").protocol == "saber"


@pytest.mark.parametrize("name", EVAL_PROTOCOLS)
def test_resolve_protocol_applies_max_frames_and_renames_protocol(name: str) -> None:
    capped = resolve_protocol(EvalConfig(agent="random", protocol=name, max_frames=400))
    assert capped == dataclasses.replace(
        EVAL_PROTOCOLS[name], name=f"{name}, cap 400", max_frames=400
    )
    assert resolve_protocol(EvalConfig(agent="random", protocol=name)) == EVAL_PROTOCOLS[name]
    assert isinstance(capped, EvalProtocol)
