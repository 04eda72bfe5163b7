"""Run directory policies by command. Commands that are not listed use the default policy."""

from __future__ import annotations

from mlscale.core.run_files import RunPolicy

_RECOMPUTING_STUDIES = (
    "atari.games",
    "atari.agents",
    "atari.score",
    "atari.compare",
    "atari.watch",
    "rl.eval",
    "rl.watch",
    "walk.eval",
    "walk.watch",
    "walk.export",
    "decentral.report",
    "decentral.graphs",
    "decentral.drawings",
    "decentral.plan",
    "quant.quantize",
    "quant.diff",
    "tokenize.export",
    "tokenize.eval",
    "pretrain.fill",
    "pretrain.predict",
    "runs.compare",
)
_TOKENIZER_FILES = ("tokenizer*.json", "mlscale*.json", "special_tokens_map.json")
_ID_FILES = ("ids.bin", "ids.words.bin", "ids.documents.bin", "ids.json")
_TEXT_FILES = (*_ID_FILES, "chars.npy", "text.json")
_MODEL_FILES = ("config.json", "model*.safetensors*", "boundary_inputs.py", *_TOKENIZER_FILES)


def _under(folder: str, patterns: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(f"{folder}/{pattern}" for pattern in patterns)


def _job_checkpoints(folder: str) -> tuple[str, ...]:
    return _under(f"{folder}/**", ("tensors.safetensors", "state.json"))


def _pretraining_state(prefix: str) -> tuple[str, ...]:
    return (
        f"{prefix}number_format.txt",
        f"{prefix}tokenization.txt",
        *_under(f"{prefix}text", _TEXT_FILES),
        *_under(f"{prefix}text/*", (*_TEXT_FILES, *_TOKENIZER_FILES)),
        *_under(f"{prefix}model", _MODEL_FILES),
    )


POLICIES = {
    **dict.fromkeys(_RECOMPUTING_STUDIES, RunPolicy(recomputes=True)),
    "atari.study": RunPolicy(nested_runs=("*-s*[0-9]",), nested_study="atari.train"),
    "walk.train": RunPolicy(copies_inputs=True),
    "decentral.bench": RunPolicy(nested_runs=("unfinished/*",), nested_study="decentral.train"),
    "quant.recipe": RunPolicy(
        state=(
            *_job_checkpoints("unfinished"),
            "unfinished/tokens/*.npy",
            "models/validation.npy",
            *_under("models/*", _MODEL_FILES),
        )
    ),
    "tokenize.encode": RunPolicy(state=(*_ID_FILES, "unfinished/*.npz", "unfinished/backend.json")),
    "pretrain.run": RunPolicy(state=_pretraining_state(""), copies_inputs=True),
    "pretrain.finetune": RunPolicy(
        state=(
            *_job_checkpoints("unfinished"),
            "number_format.txt",
            "tokenization.txt",
            *_under("kept/seed-*", (*_MODEL_FILES, "README.md")),
        )
    ),
    "pretrain.study": RunPolicy(
        state=(
            *_pretraining_state(""),
            *_pretraining_state("models/*/"),
            "models/*/text",
            *_job_checkpoints("tuning"),
            *_job_checkpoints("models/*/tuning"),
        ),
        nested_runs=("models/*",),
        nested_study="pretrain.run",
        copies_inputs=True,
    ),
}


def get_run_policy(study_name: str) -> RunPolicy:
    """Return the policy of a command. By default, it reuses its records and checkpoints."""
    return POLICIES.get(study_name, RunPolicy())
