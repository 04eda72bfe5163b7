"""Only the migration and the loaders of stored formats mention an earlier release."""

import re
from pathlib import Path

import pytest

import mlscale

PACKAGE = Path(mlscale.__file__).parent
MIGRATION = "core/runs/migration/"
LOADERS = {
    "core/data/tokenizer_files.py": "token IDs of stored models",
    "tokenize/tokenizer/loading.py": "stored tokenizers",
    "tokenize/tokenizer/third_party.py": "stored tokenizers",
    "tokenize/encoding/run.py": "encoded shards",
    "pretrain/data/corpus.py": "tokenized corpora",
    "pretrain/data/tokenizer.py": "the tokenizer of a tokenized corpus",
    "pretrain/trained.py": "saved encoders",
    "quant/loading/gguf_vocabulary.py": "exported GGUF files",
    "quant/quantize/blocks.py": "stored blocks",
    "quant/quantize/gguf/tensor_errors.py": "stored tensor errors",
    "decentral/training/initial_weights.py": "checkpoints",
    "interlock/training/learner.py": "checkpoints",
    "rl/atari/stored_agents.py": "Atari results",
    "rl/dqn/atari/study/stored_returns.py": "the returns of a study",
    "rl/qd/search_state.py": "checkpoints",
}
"""The loaders that read an earlier form of what mlscale stores, with what they read."""
OTHER_PROJECTS = {
    "core/data/binary_tables.py": "Excel",
    "core/data/compression.py": "LZMA",
    "core/data/hub_download.py": "huggingface_hub",
    "core/data/weight_conversions.py": "Transformers",
    "core/engine/ray_isolation.py": "Ray",
    "core/system/legacy_checkpoints.py": "PyTorch",
    "supervised/tasks/pretrained/models.py": "PyTorch",
    "core/training/activation_checkpointing.py": "Transformers",
    "cli/render.py": "Windows",
    "quant/loading/build.py": "Transformers",
    "quant/loading/checks.py": "Transformers",
    "quant/loading/families/base.py": "Transformers",
    "quant/loading/families/llama.py": "Transformers",
    "quant/loading/file_formats.py": "PyTorch and GGML",
    "quant/loading/pickled.py": "PyTorch",
    "quant/loading/shards.py": "PyTorch",
    "quant/loading/unsupported_formats.py": "PyTorch and GGML",
    "quant/runtime/experts.py": "Transformers",
    "rl/atari/agents/cleanrl.py": "PyTorch",
    "rl/atari/agents/sb3.py": "PyTorch",
    "rl/atari/agents/state_dict.py": "PyTorch",
}
"""Files that mention the earlier versions or formats of another project."""

RELEASE = re.compile(
    r"\b(earlier|older|previous|past|all) (mlscale )?releases?\b"
    r"|\b(earlier|older|previous) (mlscale|versions? of mlscale)"
    r"|\bolder (stored )?(results?|runs?|records?|baselines?)\b"
    r"|\breleased[ _]names?\b"
    r"|(?<![\w.=])0\.[1-9]\.0\b",
    re.IGNORECASE,
)
ANY_EARLIER_VERSION = re.compile(
    r"legacy|\b(earlier|older) versions?\b|\bolder checkpoints (have|lack|store)", re.IGNORECASE
)


def find_mentions(name: str, text: str) -> list[str]:
    prose = re.sub(r'"?\n\s*(# |f?")?', " ", text)  # a phrase may continue on the next line
    patterns = [RELEASE] if name in OTHER_PROJECTS else [RELEASE, ANY_EARLIER_VERSION]
    return [match[0] for pattern in patterns for match in pattern.finditer(prose)]


def test_only_migration_and_loaders_mention_earlier_releases() -> None:
    mentions = {}
    for file in PACKAGE.rglob("*.py"):
        name = file.relative_to(PACKAGE).as_posix()
        if not name.startswith(MIGRATION) and name != "version.py":
            mentions[name] = find_mentions(name, file.read_text(encoding="utf-8"))
    assert {name: found for name, found in mentions.items() if found and name not in LOADERS} == {}
    assert [name for name in LOADERS if not mentions.get(name)] == []


@pytest.mark.parametrize(
    "text",
    [
        "value = table.get('key')  # missing in older results",
        "# The format of earlier\n    # releases.",
        '"""Results of 0.2.0 have no hash."""',
        "from mlscale.core import legacy_columns",
    ],
)
def test_find_mentions_detects_usual_phrases(text: str) -> None:
    assert find_mentions("study.py", text)
