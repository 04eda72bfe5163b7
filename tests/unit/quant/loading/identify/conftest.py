"""A tiny pretrained GPT-2, listed in a mock catalog and published on a mock Hub."""

import copy
import re
import shutil
from pathlib import Path

import huggingface_hub
import pytest
import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.quant.loading.identify import catalog, hub_files
from mlscale.quant.loading.identify.evidence import SAMPLE_TEXT
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.probe.config import ProbeConfig

WORDS = sorted(set(re.findall(r"\w+|[^\w\s]+", SAMPLE_TEXT)))
CONFIG = {
    "model_type": "gpt2",
    "vocab_size": len(WORDS) + 1,
    "n_embd": 32,
    "n_layer": 2,
    "n_head": 4,
    "n_positions": 128,
}


def make_tokenizer(words):
    vocab = {word: index for index, word in enumerate(["[UNK]", *words])}
    backend = Tokenizer(models.WordLevel(vocab, unk_token="[UNK]"))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    return transformers.TokenizersBackend(tokenizer_object=backend, unk_token="[UNK]")


@pytest.fixture(scope="session")
def memorizer():
    """A model that has memorized the text on which matches are confirmed."""
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(**CONFIG, bos_token_id=0, eos_token_id=0)
    model = transformers.GPT2LMHeadModel(config).eval()
    ids = torch.tensor([make_tokenizer(WORDS)(SAMPLE_TEXT).input_ids])
    optimizer = torch.optim.Adam(model.parameters(), lr=5e-3)
    for _ in range(60):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(ids).logits[0, :-1], ids[0, 1:]).backward()
        optimizer.step()
    return model


@pytest.fixture
def pretrained(memorizer):
    return copy.deepcopy(memorizer)


class MockHub:
    """Repositories in a local directory, and a record of the notes and downloads in order."""

    def __init__(self, root):
        self.root, self.entries, self.events = root, [], []
        self.words = WORDS
        self.make_tokenizer = make_tokenizer

    def publish(self, repo, config=CONFIG, words=WORDS):
        folder = self.root / "remote" / repo
        settings = {"bos_token_id": 0, "eos_token_id": 0} | config
        transformers.AutoConfig.for_model(**settings).save_pretrained(folder)
        if words is not None:
            make_tokenizer(words).save_pretrained(folder)
        (folder / "model.safetensors").write_text("must never be downloaded")
        self.entries.append(catalog.BaseModelEntry(repo, config))
        return folder

    def download(self, model, patterns, required):
        repo = model.repository
        self.events.append(("download", repo))
        remote = self.root / "remote" / repo
        if not remote.is_dir():
            raise UserError(f"the hub has no {repo}")
        cached = self.root / "cache" / f"models--{repo.replace('/', '--')}"
        snapshot = cached / "snapshots" / ("0" * 40)
        snapshot.mkdir(parents=True, exist_ok=True)
        (cached / "refs").mkdir(exist_ok=True)
        (cached / "refs" / "main").write_text(snapshot.name)
        # The library also records which files a repository lacks.
        (absent := cached / ".no_exist" / snapshot.name).mkdir(parents=True, exist_ok=True)
        (absent / "generation_config.json").touch()
        for pattern in patterns:
            for path in remote.glob(pattern):
                shutil.copy(path, snapshot)
        return snapshot

    @property
    def downloads(self):
        return [repo for kind, repo in self.events if kind == "download"]

    def note(self, text):
        self.events.append(("note", text))

    def read(self, content, **options):
        """Save a state dict or training dict, and load it as the commands do."""
        path = self.root / "user" / "model.pt"
        path.parent.mkdir(exist_ok=True)
        path.unlink(missing_ok=True)  # an earlier version may still be memory-mapped
        torch.save(content, path)
        config = ProbeConfig(ckpt=path, **options)
        self.run = Run("quant.probe", config, reporter=self)
        return read_checkpoint(config, self.run)


@pytest.fixture
def hub(tmp_path: Path, monkeypatch):
    mock = MockHub(tmp_path)
    mock.config = CONFIG
    monkeypatch.setattr(catalog, "load_base_model_catalog", lambda: tuple(mock.entries))
    monkeypatch.setattr(hub_files, "download_hub_files", mock.download)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
    return mock
