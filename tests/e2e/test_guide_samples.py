"""The guides' sample outputs equal those of real runs, for the commands that take seconds."""

import shutil
from pathlib import Path

import pytest
from guide_samples import GUIDES, find_mismatch, read_samples, run_in_terminal, save_python_files
from matrix import nightly

from mlscale.tokenize.gold.hunspell import find_installed_dictionary

ALL_LINES = "."
"""For results that depend on the processor or on package versions. The wording is still checked."""
LONG_COMMANDS = [["interlock", "train"], ["interlock", "bench"]]
FAILED_GATE_EXIT_CODE = 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("guide", "variable_lines"),
    [
        ("decentralized.md", "^consensus distance|^Gini"),
        ("pipeline.md", ""),
        ("quality_diversity.md", ""),
        nightly("batch_size.md", "^training time"),
        nightly("custom_model.md", ALL_LINES),
        nightly("evaluate_atari.md", ""),
        nightly("exploration.md", ALL_LINES),
        nightly("locomotion.md", ALL_LINES),
        nightly("quality_gates.md", ""),
        nightly("tokenizers.md", ALL_LINES),
        nightly("train_atari.md", ALL_LINES),
    ],
)
def test_guide_samples_match_real_output(guide, variable_lines, tmp_path, monkeypatch):
    if guide == "tokenizers.md" and find_installed_dictionary() is None:
        pytest.skip("no hunspell dictionary is installed")
    monkeypatch.chdir(tmp_path)
    shutil.copytree(GUIDES.parents[1] / "examples", "examples")
    save_python_files(guide)
    samples = [item for item in read_samples(guide) if item.arguments[1:3] not in LONG_COMMANDS]
    assert samples
    for sample in samples:
        program, *arguments = sample.arguments
        if program == "cat":
            Path(arguments[0]).write_text(sample.output)
            continue
        if "baseline.json" in arguments:
            _, baseline = run_in_terminal(
                ["batch", "train", "--task", "digits", "--epochs", "10", "--json"]
            )
            Path("baseline.json").write_text(baseline, encoding="utf-8")
        exit_code, output = run_in_terminal(arguments)
        assert exit_code == (FAILED_GATE_EXIT_CODE if "FAIL" in sample.output else 0)
        assert find_mismatch(sample.output, output, variable_lines) is None, output


@pytest.mark.parametrize(
    ("sample", "expected"),
    [
        ("The loss is\n  0.500.\n...\nsteps 100", None),
        ("The loss is 0.505.\n...", None),
        ("The loss is 0.600.\n...", "The loss is 0.600."),
        ("The error is 0.500.\n...", "The error is 0.500."),
        ("time 3 s\nsteps 100", "time 3 s"),  # omits the answer
        ("The loss is 0.500.\ntime 9 s\nsteps 100", None),
        ("The loss is 0.500.\ntime 9 min\nsteps 100", "time 9 min"),
        ("...\nsteps 100\n...\ntime 3 s", "time 3 s"),
        ("The loss is 0.500.", "... is missing at the end"),
    ],
)
def test_find_mismatch_returns_the_first_outdated_line(sample, expected):
    output = "The loss is 0.500.\n\ntime 3 s\nsteps 100\n"
    assert find_mismatch(sample, output, variable_lines="^time") == expected
