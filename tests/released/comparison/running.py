"""Check out a version, and run the cases whose outputs are not yet cached for it."""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import os
import subprocess
import tarfile
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from comparison.cases import Case

RELEASED_DIR = Path(__file__).parents[1]
ROOT = RELEASED_DIR.parents[1]
LIBRARIES = "torch torchvision timm transformers tokenizers safetensors peft numpy scipy ale-py"
"""An upgrade of one of these invalidates the cache."""
PRINT_VERSIONS = (
    "import importlib.metadata as m, sys;"
    "print(sys.version, [d.version for name in sys.argv[1:] for d in m.distributions(name=name)])"
)


class Version(NamedTuple):
    """A commit's hash, or "" for the working tree, and the directory with its files."""

    commit: str
    path: Path

    @property
    def label(self) -> str:
        return self.commit[:8] or "the working tree"


def check_out(revision: str | None, cache_dir: Path) -> Version:
    """Extract a commit into the cache. Without a revision, return the working tree."""
    if revision is None:
        return Version("", ROOT)
    commit = _run_git("rev-parse", "--verify", f"{revision}^{{commit}}").decode().strip()
    path = cache_dir / "commits" / commit
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = Path(tempfile.mkdtemp(dir=path.parent))
        with tarfile.open(fileobj=io.BytesIO(_run_git("archive", commit))) as archive:
            archive.extractall(partial, filter="data")
        partial.rename(path)
    return Version(commit, path)


def _run_git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout


def run_cases(
    version: Version, group: str, cases: Sequence[Case], python: str, cache_dir: Path
) -> dict[str, dict[str, Any]]:
    """Return the output of each case by name. A case is missing if the process ended before it."""
    outputs_file = get_outputs_file(version, group, python, cache_dir)
    keys: dict[str, str] = {}
    for case in cases:
        keys[case.name] = _hash([repr([case, *(keys[name] for name in case.after)]).encode()])
    cached = _read_outputs(outputs_file)
    missing = add_dependencies({name for name, key in keys.items() if key not in cached}, cases)
    if missing:
        search_path = (version.path, RELEASED_DIR, ROOT / "tests/support")
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(map(str, search_path)),
            "PYTHONHASHSEED": "0",
            "HF_HUB_OFFLINE": "1",
            "CUDA_VISIBLE_DEVICES": "",
            "OMP_WAIT_POLICY": "PASSIVE",
            **dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1"),
        }
        with (
            tempfile.TemporaryDirectory() as directory,
            outputs_file.with_suffix(".log").open("w") as log,
        ):
            cases_file = Path(directory, "cases.json")
            cases_file.write_text(json.dumps({keys[case.name]: case._asdict() for case in missing}))
            command = [python, "-m", "comparison.worker", group, cases_file, outputs_file]
            process = subprocess.run(
                command, cwd=directory, env=environment, stdout=log, stderr=log
            )
        if process.returncode:
            print(f"{group} crashed with {version.label}; see {log.name}", flush=True)  # noqa: T201
        cached = _read_outputs(outputs_file)
    return {name: cached[key] for name, key in keys.items() if key in cached}


def add_dependencies(names: Iterable[str], cases: Sequence[Case]) -> list[Case]:
    """Return the named cases and those whose files they read, in their original order."""
    needed = set(names)
    for case in reversed(cases):
        if case.name in needed:
            needed.update(case.after)
    return [case for case in cases if case.name in needed]


def get_outputs_file(version: Version, group: str, python: str, cache_dir: Path) -> Path:
    """Return a group's cache file, whose name depends on the source, inputs and libraries."""
    source = [
        file
        for file in sorted((version.path / "mlscale").rglob("*"))
        if file.is_file() and "__pycache__" not in file.parts
    ]
    inputs = "comparison/tables.py" if group == "tables" else "command_inputs.py"
    files = [*source, RELEASED_DIR / "comparison/worker.py", RELEASED_DIR / inputs]
    libraries = subprocess.check_output([python, "-c", PRINT_VERSIONS, *LIBRARIES.split()])
    key = _hash([libraries, *(file.read_bytes() for file in files)])
    (cache_dir / "outputs").mkdir(parents=True, exist_ok=True)
    return cache_dir / "outputs" / f"{group}-{key}.jsonl"


def _hash(parts: Iterable[bytes]) -> str:
    return hashlib.sha256(b"\0".join(parts)).hexdigest()[:16]


def _read_outputs(file: Path) -> dict[str, dict[str, Any]]:
    outputs = {}
    for line in file.read_text(encoding="utf-8").splitlines() if file.exists() else []:
        with contextlib.suppress(json.JSONDecodeError):  # The writer was killed within this line.
            output = json.loads(line)
            outputs[output["key"]] = output
    return outputs
