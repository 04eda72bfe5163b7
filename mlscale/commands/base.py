"""The declaration of a command."""

from __future__ import annotations

import gc
import importlib
from collections.abc import Callable, Mapping
from dataclasses import Field, dataclass, field
from pathlib import Path
from typing import Any

from mlscale.core.gates.declarations import MetricSet
from mlscale.core.gates.thresholds import Gate
from mlscale.core.report.panels import Panel
from mlscale.core.runs.files import RunPolicy
from mlscale.core.system.garbage_collection import freeze_objects
from mlscale.core.system.imports import call_after_import

ALWAYS_RECOMPUTE = RunPolicy(recomputes=True)
"""Policy of commands that reuse nothing from an existing run directory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingReport:
    """Content of the generic HTML report of a training command.

    Args:
        panels: Curve panels that are shown first.
        next_commands: Suggested follow-up commands, in which RUN stands for the run directory.
        extra_sections: Reference to a function `(config, run, result)` that returns additional
            report sections.
    """

    panels: tuple[Panel, ...] = ()
    next_commands: tuple[str, ...] = ()
    extra_sections: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Command[ConfigT]:
    """A command's help text, configuration, implementation and run directory behavior.

    Functions that need heavy imports are given as "module:function" references and are imported
    only when the command runs.

    Args:
        name: Name in results and run directories. "atari.eval" is `mlscale atari eval`.
        summary: One sentence for the command list and for `--help`.
        details: Additional paragraph for `--help`.
        examples: Command lines shown at the start of `--help`.
        config_type: Frozen dataclass whose fields become flags.
        presets: Configuration factories by preset name.
        default_preset: Selects a preset from the given options when `--preset` is omitted.
        defaults: Returns defaults that depend on the given options. They override a preset.
        run: Reference to a function `(config, run)` that returns a `Result`.
        summarize: Reference to a function `(document)` that yields summary blocks.
        answer: Reference to a function `(document)` that states a complete result in one or two
            sentences, which lead the terminal output and the report.
        summarize_briefly: Like `summarize`, for a terminal without `--details`.
        suggest_next: Reference to a function `(document, run_path)` that returns the purpose and
            the arguments of a command to run next, or None. Only a terminal shows it.
        list_main_files: Given a result's config, returns the files whose paths are printed with the
            report's, by label.
        markdown: Like `summarize`, for the output of `--markdown`. Default: no such flag.
        metrics: The metrics that the command produces, if any. It then accepts `--require`.
        forwards_gates: Whether `rewrite` applies the gates of `--require` to a stored run.
        label: Returns the descriptive part of the default run directory's name.
        rewrite: Adjusts an invocation before it runs, e.g. to select a variant of the command.
        discard_outputs: Given the options, removes earlier outputs that must not outlive an error
            in the other options.
        check_outputs: Rejects outputs outside the run directory that would replace an input or an
            unrelated file, with `check_replaceable`.
        prepare: Called with the configuration before `run` is imported.
        creates_run_dir: Whether to create a run directory even without `--out`.
        distributed: Whether the processes of a torchrun launch share one run, owned by rank 0.
        policy: Which files of an existing run directory are reused.
        saves_progress: Returns whether an interrupted run continues instead of restarting.
        report: Content of the generic training report, if the command writes one.
        hidden: Whether this is a variant that is reachable only through another command.
    """

    name: str
    summary: str
    details: str = ""
    examples: tuple[str, ...] = ()
    config_type: type[ConfigT]
    presets: Mapping[str, Callable[[], ConfigT]] = field(default_factory=dict)
    default_preset: Callable[[Mapping[str, Any]], str] | None = None
    defaults: Callable[[Mapping[str, Any]], Mapping[str, Any]] | None = None
    run: str = ""
    summarize: str = ""
    answer: str = ""
    summarize_briefly: str = ""
    suggest_next: str = ""
    list_main_files: Callable[[Mapping[str, Any]], Mapping[str, str]] = lambda config: {}
    markdown: str = ""
    metrics: MetricSet | None = None
    forwards_gates: bool = False
    label: Callable[[ConfigT], str] = lambda config: "run"
    rewrite: Callable[[Invocation[ConfigT]], Invocation[Any]] | None = None
    discard_outputs: Callable[[Mapping[str, Any]], None] = lambda options: None
    check_outputs: Callable[[Invocation[ConfigT]], None] = lambda invocation: None
    prepare: Callable[[ConfigT], None] | None = None
    creates_run_dir: bool = True
    distributed: bool = False
    policy: RunPolicy = field(default_factory=RunPolicy)
    saves_progress: Callable[[ConfigT], bool] = lambda config: True
    report: TrainingReport | None = None
    hidden: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Invocation[ConfigT]:
    """A request to run a command.

    Args:
        command: The command to run.
        config: Its resolved configuration.
        out: Run directory to create or resume. Default: a new directory under `runs/`.
        overwrite: Whether to replace the run in `out` instead of resuming it.
        working_dir: Directory against which the paths in `config` are resolved. Default: the
            current directory.
        notes: Messages to show before the run starts. The result keeps the warnings among them.
        gates: Quality gates. They are not part of the configuration, so a rerun may change them.
        config_file: The file from which settings were read, if any.
        destination: The value of `--out`, if `rewrite` has derived another run directory from it.
    """

    command: Command[ConfigT]
    config: ConfigT
    out: Path | None = None
    overwrite: bool = False
    working_dir: Path | None = None
    notes: tuple[str, ...] = ()
    gates: tuple[Gate, ...] = ()
    config_file: Path | None = None
    destination: Path | None = None

    @property
    def config_files(self) -> list[Path]:
        """The config file as a list of inputs, which is empty without one."""
        return [] if self.config_file is None else [self.config_file]


def make_repeatable(option: Field[Any]) -> Any:
    """Make a tuple option's flag repeatable instead of comma-separated, for items with commas."""
    return field(default=option.default, metadata={**option.metadata, "repeatable": True})


_freezes_imports = False


def freeze_imports() -> None:
    """Make `import_reference` exempt all existing objects from garbage collection.

    The same happens once Transformers is imported, which many commands do only if they need it.
    Only the command line does this, since a caller's objects with cycles would never be freed.
    """
    global _freezes_imports
    _freezes_imports = True
    call_after_import("transformers.modeling_utils", lambda _: freeze_objects())


def import_reference(reference: str) -> Any:
    """Import and return the object that a "module:attribute" reference names.

    Garbage collection is paused meanwhile: importing PyTorch and Transformers creates about a
    million long-lived objects, and scanning them repeatedly takes a tenth of the import time.
    """
    module_name, _, attribute = reference.partition(":")
    gc_was_enabled = gc.isenabled()
    gc.disable()
    try:
        return getattr(importlib.import_module(module_name), attribute)
    finally:
        if _freezes_imports:
            freeze_objects()
        if gc_was_enabled:
            gc.enable()
