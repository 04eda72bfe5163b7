"""The emulated cases on a real GPU: each command is interrupted, resumed and compared."""

import re
from dataclasses import replace

import pytest
import torch
from emulated_cases import DTYPE_CASES, LANGUAGE_CASES, RL_CASES, STUDY_CASES
from emulated_runs import (
    can_move,
    check_case,
    check_moved_case,
    list_device_steps,
    list_differences,
    list_moved_steps,
    list_reference_steps,
    run_steps,
)

ALL_CASES = {case.name: case for case in (*RL_CASES, *LANGUAGE_CASES, *STUDY_CASES, *DTYPE_CASES)}
SAMPLING_COMMANDS = ("qd.run", "qd.study", "walk.train")
"""These have a generator on the device, which on a real GPU gives other numbers than the CPU."""
DROPOUT_CASES = ("finetune", "pretrain-study", "lora-checkpointing", "recipe", "recipe-bfloat16")
"""The emulation draws their dropout masks from the CPU's generator, and a real GPU from its own."""
MIN_TOLERANCE = 1e-3
"""A GPU sums in another order than the CPU, and Adam amplifies the rounding of small gradients."""
TOLERANCES = {"quant-probe": 0.01, "quant-probe-streamed": 0.02}
"""On an H200, their SQNRs differed from the CPU's by up to 0.2% and, in bfloat16, 1.4%."""


def adapt_case(case, **changes):
    """Return a case for a real GPU, on which the dtypes of operators are not counted."""
    is_random = case.command in SAMPLING_COMMANDS or case.name in DROPOUT_CASES
    return replace(
        case,
        devices=("cuda",),
        dtype=None,
        matches_cpu=case.matches_cpu and not is_random,
        tolerance=max(case.tolerance, TOLERANCES.get(case.name, MIN_TOLERANCE)),
        **changes,
    )


def list_cases():
    """Yield every case on one GPU, and those that are meant for two GPUs also on two."""
    for case in ALL_CASES.values():
        if case.name == "decentral-mps":  # checks that processes do not use MPS
            continue
        arguments = case.arguments
        if case.gpu == "auto":
            yield pytest.param(adapt_case(case), 2, id=f"{case.name}-two-gpus")
            if case.command == "decentral.train":
                arguments += " --engine simulate"
        yield pytest.param(adapt_case(case, arguments=arguments, gpu="cuda:0"), 1, id=case.name)


def list_prerequisites(case):
    """Return the cases whose runs on the CPU a case reads, in the order in which they must run."""
    direct = [ALL_CASES[name] for name in re.findall(r"\bcpu/(\S+)", case.arguments)]
    return [other for needed in direct for other in (*list_prerequisites(needed), needed)]


def drop_rank_correlation(outcome):
    """The probe ranks the tiny model's errors of 1e-8, which are only the device's rounding."""
    stdout = re.sub(r'("rank_correlation":)[^,}]+', r"\1 null", outcome.stdout)
    return outcome._replace(stdout=stdout)


def skip_without_extras(case):
    for word, module in (
        ("walk", "mujoco_warp"),
        ("quadruped", "mujoco_warp"),
        ("gguf", "gguf"),
        ("--lora-rank", "peft"),
        ("--load-in-4bit", "bitsandbytes"),
    ):
        if word in case.arguments.split():
            pytest.importorskip(module)


@pytest.mark.parametrize(("case", "num_gpus"), list(list_cases()))
def test_command_resumes_on_gpu_and_matches_cpu(case, num_gpus, inputs):
    if torch.cuda.device_count() < num_gpus:
        pytest.skip("needs two CUDA devices")
    skip_without_extras(case)
    outcomes = run_steps(list_reference_steps([*list_prerequisites(case), case]), "cpu", inputs)
    steps = list_device_steps(
        replace(case, matches_cpu=False), "cuda", outcomes[case.name, "cpu", "reference"]
    )
    # The process that resumes on the CPU sees the GPU, as it would on the user's machine.
    outcomes |= run_steps(steps | list_moved_steps([case], "cuda"), "real", inputs)
    outcomes = {key: drop_rank_correlation(outcome) for key, outcome in outcomes.items()}

    check_case(case, "cuda", outcomes)
    resumed, uninterrupted = (outcomes[case.name, "cuda", key] for key in ("finished", "reference"))
    assert not list_differences(resumed, uninterrupted, case.tolerance)
    if can_move(case, "cuda"):
        check_moved_case(case, "cuda", outcomes)
