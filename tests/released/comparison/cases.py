"""The cases that both versions run. Commands are those that the older version documents."""

from __future__ import annotations

import re
import shlex
from typing import TYPE_CHECKING, NamedTuple

from command_arguments import ARGUMENTS, WITHOUT_RUN_DIR
from commands import COMMANDS

from comparison.tables import TEMPLATES, list_tables
from mlscale.commands.registry import get_command

if TYPE_CHECKING:
    from pathlib import Path

GROUPS = ("guides", "tiny", "stored", "vision", "tables")
"""The first part of a case's name. Slow groups come first, which balances the processes."""
VISION_MODELS = (
    "torchvision/alexnet", "torchvision/convnext_tiny", "torchvision/densenet121",
    "torchvision/efficientnet_b0", "torchvision/efficientnet_v2_s", "torchvision/maxvit_t",
    "torchvision/mnasnet0_5", "torchvision/mobilenet_v2", "torchvision/mobilenet_v3_small",
    "torchvision/regnet_y_400mf", "torchvision/resnet18", "torchvision/resnext50_32x4d",
    "torchvision/shufflenet_v2_x0_5", "torchvision/squeezenet1_1", "torchvision/swin_t",
    "torchvision/swin_v2_t", "torchvision/vgg11", "torchvision/vit_b_32",
    "torchvision/wide_resnet50_2",
    "timm/resnet10t", "timm/resnetv2_18", "timm/tf_efficientnet_b0", "timm/mobilenetv3_small_050",
    "timm/convnext_atto", "timm/densenet121", "timm/vgg11", "timm/regnetx_002",
    "timm/vit_tiny_patch16_224", "timm/deit_tiny_distilled_patch16_224",
    "timm/swin_tiny_patch4_window7_224",
)  # fmt: skip
"""A small member of each family in `mlscale/quant/loading/vision/architectures.csv`."""
EXPORTED_VISION_MODELS = ("torchvision/squeezenet1_1", "timm/convnext_atto")
LONG_EXAMPLE = re.compile(
    r"--(ckpt|model|init-from) \S+/|\.tar\.gz"  # These need a download.
    r"|^mlscale (\w+ (bench|study)|interlock train|rl (train|eval)|atari eval)"
    r"|--preset tiny"  # The group "tiny" has these.
)
CODE_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)


class Case(NamedTuple):
    """One command line or generated table.

    Args:
        name: "GROUP/NAME".
        command: The command, e.g. "atari score".
        arguments: The arguments after `mlscale`, or the template and words of a table.
        after: The cases whose files it reads.
        directory: Its working directory, within that of the group.
        files: The name and text of each file to write first.
        stdout: The file to which its output is redirected, if any.
        state_dict: The vision model whose weights it reads from `model.pt`, if any.
    """

    name: str
    command: str
    arguments: tuple[str, ...]
    after: tuple[str, ...] = ()
    directory: str = "."
    files: tuple[tuple[str, str], ...] = ()
    stdout: str = ""
    state_dict: str = ""


def list_cases(group: str, old_commit: str, old: Path, new: Path) -> list[Case]:
    """Return the cases of a group, each after those that it depends on."""
    if group == "stored":
        return list_stored_cases(old_commit)
    if group == "guides":
        guides = sorted((old / "docs/guides").glob("*.md"))
        return [case for guide in guides for case in list_guide_cases(guide)]
    if group == "tables":
        return [
            Case(f"tables/{name}/{','.join(words)}", TEMPLATES[name].command, (name, *words))
            for name, *words in list_tables([old, new])
        ]
    return list_tiny_cases() if group == "tiny" else list_vision_cases()


def make_case(name: str, words: list[str], **fields: object) -> Case:
    """Return a case for a command line, with a fixed run directory if it writes one."""
    command = words[0] if words[0] == "doctor" else " ".join(words[:2])
    if "--out" not in words and command.replace(" ", ".") not in WITHOUT_RUN_DIR:
        words = [*words, "--out", f"out/{name.rpartition('/')[2]}"]
    return Case(name, command, tuple(words), **fields)


def list_tiny_cases() -> list[Case]:
    cases = []
    for name, arguments in ARGUMENTS.items():
        words = arguments.split()
        inputs = [word.removeprefix("out/") for word in words]
        after = tuple(f"tiny/{other}" for other in inputs if other in ARGUMENTS)
        preset = ["--preset", "tiny"] if "tiny" in get_command(name).presets else []
        cases.append(make_case(f"tiny/{name}", [*name.split("."), *words, *preset], after=after))
    # The list of all runs would depend on which cases are selected.
    runs_list = make_case("tiny/runs.list", ["runs", "list", "out/qd.run"], after=("tiny/qd.run",))
    return [runs_list if case.name == runs_list.name else case for case in cases]


def list_stored_cases(old_commit: str) -> list[Case]:
    """Return the commands whose runs are stored for a release, or for the latest one."""
    commit = next((name for name in COMMANDS if old_commit.startswith(name)), [*COMMANDS][-1])
    return [
        make_case(
            f"stored/{command.out}",
            command.arguments.split() + (["--out", command.out] if command.has_run_dir else []),
            after=tuple(f"stored/{other}" for other in command.after),
        )
        for command in COMMANDS[commit]
        # Both versions would listen on the same port, and "tiny" lists runs.
        if command.out not in ("custom-elastic", "listed")
    ]


def list_vision_cases() -> list[Case]:
    commands = [("probe", model) for model in VISION_MODELS]
    commands += [("quantize", model) for model in EXPORTED_VISION_MODELS]
    return [
        make_case(
            f"vision/{command}-{model.replace('/', '-')}",
            ["quant", command, "--ckpt", "model.pt", "--preset", "tiny", "--num-sequences", "1"],
            state_dict=model,
        )
        for command, model in commands
    ]


def list_guide_cases(guide: Path) -> list[Case]:
    """Return the short commands whose output a guide shows or redirects, with their files."""
    files: dict[str, str] = {}
    cases: list[Case] = []
    for language, block in CODE_BLOCK.findall(guide.read_text(encoding="utf-8")):
        if script := re.match(r"# (\w+\.py)\n", block):
            files[script[1]] = block
        files |= dict(re.findall(r"^\$ cat (\S+)\n([^$]*)", block, re.MULTILINE))
        for line in block.replace("\\\n", " ").splitlines():
            is_shown = language == "console" and line.startswith("$ mlscale ")
            is_redirected = line.startswith("mlscale ") and " > " in line
            command, _, stdout = line.removeprefix("$ ").partition(" > ")
            if (is_shown or is_redirected) and not LONG_EXAMPLE.search(command):
                case = make_case(
                    f"guides/{guide.stem}-{len(cases) + 1}",
                    shlex.split(command, comments=True)[1:],
                    after=tuple(case.name for case in cases),
                    directory=guide.stem,
                    files=tuple(files.items()),
                    stdout=stdout,
                )
                cases.append(case)
    return cases
