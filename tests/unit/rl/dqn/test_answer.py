"""The sentence that gives the final return of a training run."""

import pytest

from mlscale.rl.dqn.answer import describe_final_return


@pytest.mark.parametrize(
    ("episodes", "final_episodes", "ending"),
    [
        (1, 1, "in its only complete training episode"),
        (3, 1, "in its last complete training episode"),
        (3, 2, "over its last 2 training episodes"),
    ],
)
def test_final_return_names_the_episodes_that_it_averages(episodes, final_episodes, ending):
    values = {"final_return": 3.0, "episodes": episodes, "final_episodes": final_episodes}
    assert describe_final_return(values, "Breakout").endswith(f"is 3 {ending}")
