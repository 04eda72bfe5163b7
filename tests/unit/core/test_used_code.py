"""`find_used_code` changes its digest under every edit that can affect a class."""

from pathlib import Path

import pytest

from mlscale.core.inputs.used_code import find_used_code

IDEA = """
import torch
import tools
from helpers import clip
from mlscale.decentral import Algorithm

RATE = 0.5
torch.manual_seed(0)


class Base(Algorithm):
    limit = RATE


class Echo(Base):
    def after_step(self, lr):
        self.mixer.average(clip(self.x) * max(lr, tools.floor()), torch.pi, tools.deep.depth)


def unused():
    return 1
"""
FILES = {
    "idea.py": IDEA,
    "helpers.py": "LIMIT = 1\ndef clip(x):\n    return x.clamp(max=LIMIT)\ndef other(): return 2\n",
    "tools/__init__.py": "from .deep import floor\n",
    "tools/deep.py": "depth = 3\nspare = 4\ndef floor():\n    return 0.1\n",
    "plain.py": "import math\ndef halve(x):\n    return x / 2\n",
    "patch.py": "import torch\ntorch.set_default_dtype(torch.float64)\n",
    "wrapper.py": "import patch\n",
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tools").mkdir()
    for name, content in FILES.items():
        Path(name).write_text(content)


def is_affected(file, old, new, reference="idea.py:Echo"):
    """Return whether replacing `old`, or appending if it is empty, changes the digest."""
    before = find_used_code([reference])
    source = Path(file).read_text()
    assert old in source
    Path(file).write_text(source.replace(old, new) if old else f"{source}\n{new}\n")
    return find_used_code([reference]).digest != before.digest


@pytest.mark.parametrize(
    ("file", "old", "new"),
    [
        ("idea.py", "", "class Other(Echo):\n    'Text.'\n    limit = 2 * RATE"),
        ("idea.py", "", "import torch\nimport torch.nn\nfrom mlscale.decentral import Algorithm"),
        ("idea.py", "import torch\n", "import math\nimport torch.nn\nimport torch\n"),
        ("idea.py", "import clip", "import other, clip"),
        ("idea.py", "", "from plain import halve\nfrom helpers import clip"),
        ("idea.py", "", "import math\nSCALE: float = math.sqrt(2)"),
        ("idea.py", "", "@torch.no_grad()\ndef helper(x: torch.Tensor, n=2): print(globals())"),
        ("idea.py", "", "from dataclasses import dataclass\n@dataclass\nclass State:\n    n: int"),
        ("idea.py", "", "if __name__ == '__main__':\n    Echo.limit = 3"),
        ("idea.py", "RATE = 0.5", "RATE = (0.50)  # a comment"),
        ("idea.py", "return 1", "return 2"),
        ("helpers.py", "return 2", "return 3"),
        ("tools/deep.py", "spare = 4", "spare = 5"),
    ],
)
def test_find_used_code_ignores_definitions_that_the_class_cannot_reach(file, old, new):
    assert not is_affected(file, old, new)


@pytest.mark.parametrize("reference", ["idea.py:Echo", "idea:Echo"])
@pytest.mark.parametrize(
    ("file", "old", "new"),
    [
        ("idea.py", "torch.pi", "torch.e"),
        ("idea.py", "limit = RATE", "limit = 2 * RATE"),
        ("idea.py", "RATE = 0.5", "RATE = 0.6"),
        ("idea.py", "manual_seed(0)", "manual_seed(1)"),
        ("helpers.py", "LIMIT = 1", "LIMIT = 2"),
        ("helpers.py", "", "LIMIT += 1"),
        ("tools/deep.py", "0.1", "0.2"),
        ("tools/deep.py", "depth = 3", "depth = 2"),
        ("idea.py", "", "class Echo(Base): pass"),
        ("idea.py", "", "def max(a, b): return a"),
        ("idea.py", "", "from helpers import other as clip"),
        ("idea.py", "", "import numpy as torch"),
        ("idea.py", "", "from plain import *"),
        ("idea.py", "", "Echo.limit = 2"),
        ("idea.py", "", "X = setattr(Echo, 'limit', 2)"),
        ("idea.py", "", "X = torch.rand(3)"),
        ("idea.py", "", "X = (RATE := 2)"),
        ("idea.py", "", "def f():\n    Base.limit = 2\nX = f()"),
        ("idea.py", "", "def f():\n    global RATE\n    RATE = 2\nX = f()"),
        ("idea.py", "", "def f(max):\n    return max(1)\nX = f(torch.manual_seed)"),
        ("idea.py", "", "sum = torch.seed\nX = sum()"),
        ("idea.py", "", "def f(x=torch.manual_seed(1)): pass"),
        ("idea.py", "", "@unused\ndef f(): pass"),
        ("idea.py", "", "class Other:\n    Base.limit = 2"),
        ("idea.py", "", "class P:\n    def __init_subclass__(cls): Base.limit = 2\nclass Q(P): 0"),
        ("idea.py", "", "if RATE:\n    del torch"),
        ("idea.py", "", "import patch"),
        ("idea.py", "", "import wrapper"),
        ("idea.py", "", "import found_through_a_changed_path"),
    ],
)
def test_find_used_code_detects_edits_that_can_affect_the_class(file, old, new, reference):
    assert is_affected(file, old, new, reference)


@pytest.mark.parametrize(
    "lookup",
    [
        "globals()['oth' + 'er']",
        "getattr(tools, self.name)",
        "print(tools)",
        "print(tools.deep)",
        "Base.__subclasses__()",
        "torch.load('model.pt', weights_only=False)",
    ],
)
def test_find_used_code_uses_everything_after_a_computed_lookup(lookup):
    Path("idea.py").write_text(IDEA.replace("torch.pi", lookup))
    assert is_affected("tools/deep.py", "spare = 4", "spare = 5")


def test_find_used_code_takes_no_method_or_string_for_a_lookup():
    lookup = "self.model.eval(), 'eval', torch.load(self.idea, weights_only=True)"
    Path("idea.py").write_text(IDEA.replace("torch.pi", lookup))
    assert not is_affected("tools/deep.py", "spare = 4", "spare = 5")


def test_find_used_code_follows_an_import_inside_a_method():
    Path("idea.py").write_text("def run():\n    from plain import halve\n    return halve(2)\n")
    assert is_affected("plain.py", "x / 2", "x / 3", "idea.py:run")


def test_find_used_code_keeps_the_order_of_imports_with_effects():
    Path("plain.py").write_text("print(1)\n")
    Path("idea.py").write_text("import patch, plain\nclass Echo: pass\n")
    assert is_affected("idea.py", "patch, plain", "plain, patch")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("from helpers import clip", "from plain import halve as clip"),
        ("from helpers import clip", "def clip(x): return x"),
        ("import patch", "clip = torch.default"),
    ],
)
def test_find_used_code_keeps_the_order_of_bindings(first, second):
    Path("idea.py").write_text(f"import torch\n{first}\n{second}\nclass Echo: f = clip\n")
    assert is_affected("idea.py", f"{first}\n{second}", f"{second}\n{first}")


def test_find_used_code_detects_an_import_that_restores_a_replaced_name():
    Path("idea.py").write_text("from helpers import clip\nclip = abs\ndef Echo(): clip(1)\n")
    assert is_affected("idea.py", "", "from helpers import clip")
