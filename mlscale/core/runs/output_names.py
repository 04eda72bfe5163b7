"""The names that each command writes, so that a collision is an error before the work starts."""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase

from mlscale.core.inputs.fingerprints import RUN_METADATA_FILES
from mlscale.core.runs.files import RunPolicy
from mlscale.core.runs.overwriting import OVERWRITE_DIRS

COMMON_OUTPUTS = (
    *RUN_METADATA_FILES,
    *OVERWRITE_DIRS,
    "checkpoints",
    "figures",
    "report.html",
    "tables",
)
_SAVED_MODEL = ("model", "model.safetensors")
_TRAINING_OUTPUTS = (*_SAVED_MODEL, "initial_test_loss.json")
_VIDEOS = ("episode.gif", "episode.mp4")
_ATARI_TABLES = ("aggregates.csv", "games.csv", "games.md", "games.tex")
OUTPUTS_BY_STUDY = {
    "atari.compare": _ATARI_TABLES,
    "atari.eval": (*_ATARI_TABLES, "emulator.json", "scores.csv", "weights.json"),
    "atari.score": _ATARI_TABLES,
    "atari.study": ("emulator.json",),
    "atari.train": ("emulator.json",),
    "batch.probe": _SAVED_MODEL,
    "batch.study": ("models", "recommended.json"),
    "batch.train": _TRAINING_OUTPUTS,
    "decentral.bench": ("models",),
    "decentral.train": _TRAINING_OUTPUTS,
    "interlock.bench": ("models",),
    "interlock.train": (*_TRAINING_OUTPUTS, "stages.json"),
    "pretrain.finetune": ("model",),
    "pretrain.run": ("model",),
    "qd.run": ("archive.csv",),
    "quant.probe": ("advice",),
    "quant.quantize": ("model", "changed_examples.csv", ".unverified", ".previous"),
    "tokenize.compare": ("measures", "tokenizers"),
    "tokenize.train": (
        *("tokenizer.json", "tokenizer_config.json", "mlscale*.json", "special_tokens_map.json"),
        *(f"{model}-*[a-z]" for model in ("bpe", "unigram", "wordpiece")),
    ),
    "walk.export": ("policy.onnx", "robot.xml"),
    "walk.train": ("robot.xml",),
    **dict.fromkeys(("atari.watch", "rl.watch", "walk.watch"), _VIDEOS),
}
"""Top-level names that a study writes, in addition to `COMMON_OUTPUTS` and its `RunPolicy`.

`Run.reserve_artifacts` rejects any other collision, but only when the file is about to be written.
"""


def list_output_patterns(study: str, policy: RunPolicy | None) -> list[str]:
    """Return glob patterns for the top-level entries that a study writes to its run directory."""
    reused = (*policy.state, *policy.nested_runs) if policy else ()
    names = [
        *COMMON_OUTPUTS,
        *OUTPUTS_BY_STUDY.get(study, ()),
        *(pattern.partition("/")[0] for pattern in reused),
    ]
    return [*names, *(f".{name}.tmp" for name in names)]  # Some are staged under a hidden name.


def matches_any(name: str, patterns: Iterable[str]) -> bool:
    """Return whether a name matches a glob pattern. Case is ignored, as some file systems do."""
    return any(fnmatchcase(name.lower(), pattern.lower()) for pattern in patterns)
