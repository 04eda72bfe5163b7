"""Short, unique, single-line labels for agent names."""

from mlscale.rl.atari.report.labels import (
    MAX_LABEL_LENGTH,
    format_label_list,
    make_unique_labels,
    shorten_agent_labels,
    truncate_name,
)


def test_make_unique_labels_truncates_escapes_and_deduplicates() -> None:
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
    labels = make_unique_labels(names)
    assert list(labels) == names
    assert labels["dqn"] == "dqn"
    assert labels[f"{long}, lr 1e-4"] == "my experime…e, lr 1e-4"
    assert labels["a\x1b[31m\nb"] == r"a\x1b[31m\nb"
    assert labels["\u202eabc"] == r"\u202eabc"
    assert (labels[""], labels[" "]) == ("(no name)", "(no name) (2)")
    assert len(set(labels.values())) == len(names)
    assert max(map(len, labels.values())) <= MAX_LABEL_LENGTH


def test_short_labels_replace_agent_names_in_all_tables() -> None:
    long = "W" * 3000
    tables = {
        "agents": [{"agent": long, "origin": long}, {"agent": "b"}],
        "improvement": [{"x": long, "y": "b", "ci95": (0.1, 0.2)}],
        "improvement_against": [long],
        "profiles": {"thresholds": [1.0], "curves": [{"agent": long, "fraction": [0.5]}]},
    }
    label = truncate_name(long)
    assert shorten_agent_labels(tables) == {
        "agents": [{"agent": label, "origin": long, "full_name": long}, {"agent": "b"}],
        "improvement": [{"x": label, "y": "b", "ci95": (0.1, 0.2)}],
        "improvement_against": [label],
        "profiles": {"thresholds": [1.0], "curves": [{"agent": label, "fraction": [0.5]}]},
    }
    assert tables["improvement_against"] == [long]


def test_format_label_list_abbreviates_long_lists() -> None:
    assert format_label_list(["a", "b"]) == "a, b"
    assert format_label_list([*"abcdefgh"]) == "a, b, c, d, e, f and 2 more"
