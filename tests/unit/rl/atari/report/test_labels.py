"""Names of agents as labels: short, one line, each its own."""

from mlscale.rl.atari.report.labels import (
    MAX_LABEL_LENGTH,
    format_name_list,
    make_unique_labels,
    truncate_name,
    with_labels,
)


def test_labels_are_short_and_each_their_own() -> None:
    long = "my experiment with a long name"
    names = [
        "dqn",
        f"{long}, lr 1e-4",
        f"{long}, lr 1e-5",
        f"{long} A{long}",
        f"{long} B{long}",
        "a\x1b[31m\nb",
        "\u202eabc",
        "",
        " ",
    ]
    found = make_unique_labels(names)
    assert list(found) == names
    assert found["dqn"] == "dqn"
    assert found[f"{long}, lr 1e-4"] == "my experime…e, lr 1e-4"
    assert found["a\x1b[31m\nb"] == r"a\x1b[31m\nb"
    assert found["\u202eabc"] == r"\u202eabc"
    assert (found[""], found[" "]) == ("(no name)", "(no name) (2)")
    assert len(set(found.values())) == len(names)
    assert max(map(len, found.values())) <= MAX_LABEL_LENGTH


def test_tables_take_labels_wherever_they_name_agents() -> None:
    long = "W" * 3000
    tables = {
        "agents": [{"agent": long, "origin": long}, {"agent": "b"}],
        "improvement": [{"x": long, "y": "b", "ci95": (0.1, 0.2)}],
        "improvement_against": [long],
        "profiles": {"thresholds": [1.0], "curves": [{"agent": long, "share": [0.5]}]},
    }
    label = truncate_name(long)
    assert with_labels(tables) == {
        "agents": [{"agent": label, "origin": long, "full_name": long}, {"agent": "b"}],
        "improvement": [{"x": label, "y": "b", "ci95": (0.1, 0.2)}],
        "improvement_against": [label],
        "profiles": {"thresholds": [1.0], "curves": [{"agent": label, "share": [0.5]}]},
    }
    assert tables["improvement_against"] == [long]


def test_of_many_names_the_first_are_listed() -> None:
    assert format_name_list(["a", "b"]) == "a, b"
    assert format_name_list([*"abcdefgh"]) == "a, b, c, d, e, f and 2 more"
