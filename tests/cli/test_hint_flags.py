"""Every flag that a message names exists on the command that the message is about.

A message is about the commands of its package, unless it names another, e.g. `quant probe`. A flag
within a quoted command line, or directly before "to", "of" or "in" and a command, must exist on
that command.
"""

import ast
import functools
import re
from pathlib import Path

import typer

from mlscale.cli.main import app
from mlscale.commands.memory_hints import MEMORY_HINTS
from mlscale.commands.registry import get_all_commands

ROOT = Path(__file__).parents[2]
COMMANDS = [command for command in get_all_commands() if not command.hidden]
FLAG = re.compile(r"(?<![\w-])--[a-z][a-z0-9]*(?:[-.][a-z0-9]+)*(?![\w-])")
FOREIGN_FLAGS = {
    "--no-deps", "--no-binary", "--force-reinstall", "--index-url",  # pip
    "--local-addr", "--master-port", "--nproc-per-node", "--rdzv-endpoint",  # torchrun
    "--merge", "--mmproj", "--outfile", "--outtype", "--pooling",  # llama.cpp's tools
    "--long",  # zstd
    "--head", "--num-gpus",  # ray start
    "--porcelain", "--untracked-files",  # git
}  # fmt: skip
SKIPPED_MODULES = {
    "quant.quantize.gguf.llama_cpp",
    "quant.quantize.onnx.examples.sentences",
    "quant.quantize.onnx.examples.text",
}
"""The first builds llama.cpp's command lines, and the others have their own argument parsers."""
OTHER_SUBJECTS = {
    "decentral.plan.report": ["decentral.train"],
    "pretrain.study.run": ["pretrain.finetune"],
    "quant.loading.gguf_defaults": ["quant.quantize"],
    "quant.loading.load": ["quant.probe"],
    "quant.probe.onnx_file": ["quant.quantize"],
    "quant.probe.recommendation": ["quant.quantize"],
    "quant.probe.report.recommendation": ["quant.quantize"],
    "quant.probe.run": ["quant.quantize"],
    "quant.survey.run": ["quant.probe"],
    "rl.dqn.atari": ["atari.eval"],
    "tokenize.tokenizer": ["tokenize.encode", "tokenize.train"],
}
"""Further commands that the messages of a module or package are about."""
SHARED_BY = {
    "quant.loading": ("quant.probe", "quant.quantize"),
    "quant.calibration": ("quant.probe", "quant.quantize"),
    "quant.analysis": ("quant.probe", "quant.quantize"),
    "quant.planning": ("quant.probe", "quant.quantize"),
}
"""Packages whose messages each of these commands prints. Elsewhere, one command is enough."""


@functools.cache
def get_flags_by_command():
    root = typer.main.get_command(app)
    flags = {}
    for declared in COMMANDS:
        command = root
        params = list(root.params)
        for word in declared.name.split("."):
            command = command.commands[word]
            params += command.params
        names = {flag for param in params for flag in (*param.opts, *param.secondary_opts)}
        flags[declared.name] = names | {"--help"}
    return flags


def find_owners(module):
    """Return the commands whose run functions share the longest package path with a module."""
    if module.startswith(("core.", "supervised.", "commands.", "cli.")):
        return [command.name for command in COMMANDS]
    depths = {}
    for command in COMMANDS:
        package = command.run.partition(":")[0].split(".")[1:-1]
        while package != module.split(".")[: len(package)]:
            package.pop()
        depths[command.name] = len(package)
    return [name for name, depth in depths.items() if depth == max(depths.values())]


def iter_messages(node):
    """Yield the line and text of each string, with f-strings joined and without docstrings."""
    if isinstance(node, ast.JoinedStr):
        parts = (part.value if isinstance(part, ast.Constant) else "X" for part in node.values)
        yield node.lineno, "".join(parts)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.lineno, node.value
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from iter_messages(child)


def lookup(table, module):
    return [item for key in table if f"{module}.".startswith(f"{key}.") for item in table[key]]


def find_unknown_flags(module, text):
    flags = get_flags_by_command()
    if shared := lookup(SHARED_BY, module):
        known = set.intersection(*(flags[name] for name in shared))
    else:
        known = set().union(*(flags[name] for name in find_owners(module)))
    known |= FOREIGN_FLAGS
    misplaced = []
    for name, own_flags in flags.items():
        if name.replace(".", " ") in text or name in lookup(OTHER_SUBJECTS, module):
            known |= own_flags
            addressed = find_addressed_flags(name.replace(".", " "), text)
            misplaced += [flag for flag in addressed if flag not in own_flags]
    return list(dict.fromkeys([*misplaced, *(x for x in FLAG.findall(text) if x not in known)]))


def find_addressed_flags(command, text):
    """Return the flags that a message tells the user to pass to a command that it names."""
    arguments = rf"(?:mlscale |`){command}( [^`;|&\n]*)"
    preceding = rf"({FLAG.pattern})`?(?: [A-Z0-9]\S*)? (?:to|of|in) `?(?:mlscale )?{command}\b"
    return FLAG.findall(" ".join([*re.findall(arguments, text), *re.findall(preceding, text)]))


def test_get_flags_by_command_covers_every_command():
    def list_names(command, words):
        if not hasattr(command, "commands"):
            return [".".join(words)]
        return [
            name
            for word in command.list_commands(None)
            for name in list_names(command.get_command(None, word), [*words, word])
        ]

    assert set(list_names(typer.main.get_command(app), [])) == set(get_flags_by_command())


def test_flags_in_messages_exist_on_their_commands():
    unknown = []
    for path in sorted((ROOT / "mlscale").rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        module = ".".join(path.relative_to(ROOT / "mlscale").with_suffix("").parts)
        if module in SKIPPED_MODULES or not FLAG.search(source):
            continue
        for line, text in iter_messages(ast.parse(source)):
            if FLAG.search(text):
                unknown += [f"{module}:{line} {flag}" for flag in find_unknown_flags(module, text)]
    assert not unknown, "\n".join(unknown)


def test_flags_in_memory_hints_exist_on_their_commands():
    for name, hint in MEMORY_HINTS.items():
        assert set(FLAG.findall(hint)) <= get_flags_by_command()[name], name


def test_find_unknown_flags_rejects_own_flag_that_the_named_command_lacks():
    for module in ("quant.quantize.run", "core.errors"):
        for hint in ("run `mlscale quant probe --keep X`", "pass --keep X to `quant probe`"):
            assert find_unknown_flags(module, hint) == ["--keep"]
        assert not find_unknown_flags(module, "run `mlscale quant probe`, then pass --keep")


def test_find_unknown_flags_needs_the_name_of_another_command():
    for module in ("quant.loading.architecture", "quant.quantize.run"):
        assert find_unknown_flags(module, "pass --keep-budget 5") == ["--keep-budget"]
        assert not find_unknown_flags(module, "run `mlscale quant probe --keep-budget 5`")
