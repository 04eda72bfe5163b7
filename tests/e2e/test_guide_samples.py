"""The sample outputs of the guides and the README equal those of real runs, within tolerances."""

import re
import shlex
import shutil
from pathlib import Path

import pytest
from guide_samples import (
    GUIDES,
    NotAResult,
    Tolerance,
    find_mismatch,
    read_samples,
    run_in_terminal,
    save_python_files,
)
from huggingface_hub import try_to_load_from_cache
from matrix import nightly
from runner import run_python

from mlscale.tokenize.gold.hunspell import find_installed_dictionary

FAILED_GATE_EXIT_CODE = 3
DISTILGPT2 = "distilbert/distilgpt2"
MODELS = {"adapt_encoder.md": "distilbert/distilbert-base-uncased", "quantize.md": DISTILGPT2}
FAST_GUIDES = ("decentralized.md", "quality_diversity.md")
RULES = {
    # Processors that have bfloat16 train in it.
    "adapt_encoder.md": [Tolerance(".+", relative=0.05)],
    "batch_size.md": [
        Tolerance(r"\S+ +\S+  (inconclusive|degradation)", absolute=0.3),
        Tolerance(r"\S*0\.00\d\d\S*", absolute=0.001),  # small differences between two losses
    ],
    "custom_method.md": [Tolerance(r"-?[01]\.\d+ +-\S+ to \S+|\(-.*\)", absolute=0.2)],
    "custom_model.md": [Tolerance(r"\S+e-5|mae.*", relative=0.1)],
    "decentralized.md": [Tolerance(r"\S+e-\d", relative=0.25)],
    "exploration.md": [Tolerance(r"\d{3}, \d{3}|mean length.*", relative=0.1)],
    "locomotion.md": [Tolerance(r"\S+  (reward|m/s)", absolute=0.005)],
    "pipeline.md": [Tolerance(r"\[.*?\]", absolute=0.01)],
    "probe.md": [
        Tolerance(r"\S+ +-\S+% to \S+%", absolute=0.4),  # change of the perplexity
        Tolerance(r"\d\.\d% of the top|removes \d+%|0\.00\d+|\S+e-4", relative=0.15),
    ],
    "quantize.md": [
        Tolerance(r"[-+]\d\.\d+%\S*", absolute=0.6),  # change of the perplexity
        Tolerance(r"\d\.\d% of the top|KL \S+", relative=0.2),
        Tolerance(r"by type: .*", absolute=2),
    ],
    "tokenizers.md": [NotAResult(r"\S+(?= s  )|[0-9a-f]{12}")],
}
"""The figures that vary between processors by more than the default tolerance."""


def skip_without_model(name):
    if not isinstance(try_to_load_from_cache(name, "model.safetensors"), str):
        pytest.skip(f"{name} is not in the Hugging Face cache")


def check_samples(guide, samples):
    """Run a guide's commands in the working directory, and compare their output."""
    assert samples
    shutil.copytree(GUIDES.parents[1] / "examples", "examples")
    save_python_files(guide)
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
        if program == "python":
            done = run_python(*arguments, cwd=Path.cwd(), fresh=True)
            assert done.returncode == 0, done.stderr
            output = done.stdout
        else:
            exit_code, output = run_in_terminal(arguments)
            assert exit_code == (FAILED_GATE_EXIT_CODE if "FAIL" in sample.output else 0)
        assert find_mismatch(sample.output, output, RULES.get(guide, ())) is None, output


@pytest.mark.slow
@pytest.mark.parametrize(
    "guide",
    [
        page.name if page.name in FAST_GUIDES else nightly(page.name)
        for page in sorted(GUIDES.glob("*.md"))
        if page.name != "pipeline.md" and read_samples(page.name)
    ],
)
def test_guide_samples_match_real_output(guide, tmp_path, monkeypatch):
    if guide == "tokenizers.md" and find_installed_dictionary() is None:
        pytest.skip("no hunspell dictionary is installed")
    if guide == "quantize.md":
        pytest.importorskip("compressed_tensors")
        pytest.importorskip("gguf")
    if guide in MODELS:
        skip_without_model(MODELS[guide])
    monkeypatch.chdir(tmp_path)
    check_samples(guide, read_samples(guide))


@pytest.mark.slow
@pytest.mark.parametrize("num_samples", [1, nightly(None)])
def test_pipeline_guide_samples_match_real_output(num_samples, tmp_path, monkeypatch):
    """Only the first sample, a prediction, is fast enough for CI."""
    monkeypatch.chdir(tmp_path)
    check_samples("pipeline.md", read_samples("pipeline.md")[:num_samples])


def read_probe_example():
    """Return the two commands of the probe's guide, and their output, which is a separate block."""
    text = (GUIDES / "probe.md").read_text(encoding="utf-8")
    commands, sample, *_ = re.findall(r"^```\w*\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    return *commands.splitlines(), sample


@pytest.mark.slow
@pytest.mark.nightly
def test_probe_guide_sample_matches_real_output(tmp_path, monkeypatch):
    skip_without_model(DISTILGPT2)
    monkeypatch.chdir(tmp_path)
    save, probe, sample = read_probe_example()
    saved = run_python(*shlex.split(save)[1:], cwd=tmp_path)
    assert saved.returncode == 0, saved.stderr
    exit_code, output = run_in_terminal(shlex.split(probe)[1:])
    assert exit_code == 0
    assert find_mismatch(sample, output, RULES["probe.md"]) is None, output


def test_readme_quotes_the_commands_and_figure_of_the_probe_guide():
    readme = (GUIDES.parents[1] / "README.md").read_text(encoding="utf-8")
    save, probe, sample = read_probe_example()
    assert save in readme.splitlines()
    assert probe.removesuffix(" --details --out runs/probe") in readme.splitlines()
    assert re.search(r"removes \d+% of the error", sample)[0] in readme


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
        ("...\nsteps 110", None),
        ("...\nsteps 130", "steps 130"),
        ("The loss is 0.500.", "... is missing at the end"),
    ],
)
def test_find_mismatch_returns_the_first_outdated_line(sample, expected):
    output = "The loss is 0.500.\n\ntime 3 s\nsteps 100\n"
    rules = [NotAResult(r"(?<=time )\d+"), Tolerance("^steps.*", relative=0.05, absolute=5)]
    assert find_mismatch(sample, output, rules) == expected
