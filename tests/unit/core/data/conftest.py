"""A fake Hugging Face Hub that needs no network."""

import sys
from types import SimpleNamespace

import pytest


@pytest.fixture
def hub(monkeypatch):
    """Replace the `datasets` library. Tests fill `splits` with a list of rows per split name."""
    requests = []

    def load_dataset(repository, config, *, split):
        requests.append((repository, config, split))
        if split not in splits:
            raise ConnectionError("no route to the hub\nsecond line")
        return splits[split]

    splits: dict[str, list[dict]] = {}
    monkeypatch.setitem(sys.modules, "datasets", SimpleNamespace(load_dataset=load_dataset))
    return SimpleNamespace(splits=splits, requests=requests)
