"""Errors: exit codes, pickling and "did you mean" suggestions."""

import pickle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import (
    Interrupted,
    MlscaleError,
    UserError,
    WorkFailed,
    find_closest_match,
    make_unknown_name_error,
)


@pytest.mark.parametrize(
    ("kind", "code"), [(UserError, 2), (WorkFailed, 1), (Interrupted, 130), (MlscaleError, 1)]
)
def test_errors_keep_exit_code_and_hint_when_pickled(kind: type[MlscaleError], code: int) -> None:
    error = pickle.loads(pickle.dumps(kind("what", "way out")))
    assert type(error) is kind
    assert (str(error), error.message, error.hint, error.exit_code) == (
        "what",
        "what",
        "way out",
        code,
    )
    assert error.partial is None


def test_find_closest_match_ignores_case_and_keeps_spelling() -> None:
    assert find_closest_match("PONG", ["breakout", "Pong"]) == "Pong"
    assert find_closest_match("pogn", ["breakout", "pong"]) == "pong"
    assert find_closest_match("zzz", ["breakout", "pong"]) is None
    assert find_closest_match("pong", []) is None


@given(st.text(max_size=12), st.lists(st.text(max_size=12)))
def test_find_closest_match_returns_a_choice_or_none(name: str, choices: list[str]) -> None:
    assert find_closest_match(name, choices) in [*choices, None]
    if name.casefold() in {choice.casefold() for choice in choices} and name:
        match = find_closest_match(name, choices)
        assert match is not None
        assert match.casefold() == name.casefold()


def test_unknown_name_error_suggests_closest_match() -> None:
    near = make_unknown_name_error("game", "pnog", ["pong"], listing="`x` lists them")
    far = make_unknown_name_error("game", "zzzz", ["pong"], listing="`x` lists them")
    assert (near.message, near.hint) == (
        "unknown game 'pnog'",
        "did you mean 'pong'? `x` lists them",
    )
    assert far.hint == "`x` lists them"
    assert near.exit_code == 2
