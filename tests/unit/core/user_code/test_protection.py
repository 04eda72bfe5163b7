"""Importing a script without a main guard costs the user no file."""

import io
import os
import pickle
import sys
import zipfile
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
import torch
from runner import run_python
from torch_features import requires_torchscript

from mlscale.cli.main import run_command
from mlscale.core.engine.jobs import Job
from mlscale.core.engine.local import LocalEngine
from mlscale.core.errors import UserError
from mlscale.core.user_code.loading import load_user_module
from mlscale.core.user_code.protection import native_writers
from mlscale.core.user_code.protection.guard import protect_user_files
from mlscale.core.user_code.protection.policy import ProtectionScope

ORIGINAL = b"the result of a week of training"
PRELUDE = "import os, pickle, shutil\nfrom pathlib import Path\nimport numpy as np, torch\n"
NEW_FILE = "Path('new.tmp').write_text('new')"
WRITERS = {
    "torch.save": "torch.save({}, PATH)",
    "legacy torch.save": "torch.save({}, Path(PATH), _use_new_zipfile_serialization=False)",
    "torch.jit.save": "torch.jit.save(torch.jit.trace(torch.nn.ReLU(), torch.ones(1)), PATH)",
    "traced function": "torch.jit.trace(lambda x: x + 1, torch.ones(1)).save(PATH)",
    "safetensors": "from safetensors.torch import save_file; save_file({'w': torch.ones(1)}, PATH)",
    "safetensors.numpy": "import safetensors.numpy as st; st.save_file({'w': np.ones(1)}, PATH)",
    "tokenizers": "import tokenizers as t; t.Tokenizer(t.models.BPE()).save(path=PATH)",
    "parquet": "import pyarrow as a, pyarrow.parquet as q; q.write_table(a.table({}), PATH)",
    "np.save": "np.save(PATH, np.ones(1))",
    "tofile": "np.ones(1).tofile(PATH)",
    "pickle": "with open(PATH, 'wb') as file: pickle.dump(1, file)",
    "write_text": "Path(PATH).write_text('new')",
    "os.open": "os.close(os.open(PATH, os.O_WRONLY | os.O_TRUNC))",
    "truncate": "os.truncate(PATH, 0)",
    "os.replace": f"{NEW_FILE}; os.replace('new.tmp', PATH)",
    "shutil.move": f"{NEW_FILE}; shutil.move('new.tmp', PATH)",
    "shutil.copy2": f"{NEW_FILE}; shutil.copy2('new.tmp', PATH)",
    "remove": "os.remove(PATH)",
    "rmtree": "shutil.rmtree(Path(PATH).parent, ignore_errors=True)",
    "thread": "from concurrent.futures import ThreadPoolExecutor\n"
    "with ThreadPoolExecutor() as pool: pool.submit(torch.save, {}, PATH).result()",
}
WRITER_NAMES = [
    pytest.param(name, marks=[requires_torchscript] if "torch.jit" in source else [])
    for name, source in WRITERS.items()
]
NETWORK = "import torch\nclass Net(torch.nn.Linear):\n    pass\n"

pytestmark = pytest.mark.filterwarnings("ignore:.*torch.jit")


@dataclass
class Config:
    inputs: tuple[str, ...]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    sys.modules.pop("unguarded", None)


def write_file(name, content=ORIGINAL):
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


def import_script(source, path="", inputs=()):
    """Import a script as a command with these inputs would, and return the notes."""
    Path("unguarded.py").write_text(f"{PRELUDE}PATH = {str(path)!r}\n{source}\n")
    notes = []
    with protect_user_files(ProtectionScope.for_config(Config(inputs)), notes.append):
        load_user_module("unguarded.py", "--task")
    return notes


def read_backups():
    files = filter(Path.is_file, Path(".mlscale-backups").rglob("*"))
    return {file.name: file.read_bytes() for file in files}


@pytest.mark.parametrize("writer", WRITER_NAMES)
def test_import_cannot_replace_checkpoint(writer):
    path = write_file("saved/other.npy")
    with pytest.raises(UserError, match=r"other\.npy.*checkpoint.*unguarded\.py:\d"):
        import_script(WRITERS[writer], path)
    assert path.read_bytes() == ORIGINAL
    assert not Path(".mlscale-backups").exists()


@pytest.mark.parametrize("writer", WRITER_NAMES)
def test_import_replaces_data_file_after_backup(writer):
    path = write_file("data/rows.npy")
    (note,) = import_script(WRITERS[writer], path)
    assert not path.exists() or path.read_bytes() != ORIGINAL
    assert read_backups() == {"rows.npy": ORIGINAL}
    assert Path(note.split()[-1]).read_bytes() == ORIGINAL


@pytest.mark.parametrize(
    ("name", "setting"),
    [
        ("labels.csv", "labels.csv"),
        ("images/train/labels.csv", "images"),
        ("cache/labels.csv", "cache"),
        ("parts/a.txt", "parts/*.txt"),
        ("gold.tsv", "unimorph:gold.tsv"),
    ],
)
@pytest.mark.parametrize("source", [WRITERS["write_text"], "os.rename(PATH, 'elsewhere')"])
def test_import_cannot_replace_input(name, setting, source):
    path = write_file(name)
    with pytest.raises(UserError, match="input"):
        import_script(source, path.absolute(), [setting])
    assert path.read_bytes() == ORIGINAL


def test_import_cannot_replace_input_through_link():
    path = write_file("labels.csv")
    Path("latest").symlink_to(path)
    with pytest.raises(UserError, match="input"):
        import_script(WRITERS["write_text"], "latest", ["labels.csv"])
    assert path.read_bytes() == ORIGINAL


@pytest.mark.parametrize("name", ["checkpoint.tar", "epoch_3", "model_cache/best.pt"])
def test_import_cannot_replace_checkpoint_with_unusual_name(name):
    buffer = io.BytesIO()
    torch.save({}, buffer)
    path = write_file(name, buffer.getvalue())
    with pytest.raises(UserError, match="checkpoint"):
        import_script("torch.save([1], PATH)", path)
    assert path.read_bytes() == buffer.getvalue()


def test_import_cannot_replace_any_file_of_pretrained_model():
    files = [write_file(f"tuned/{name}") for name in ("config.json", "model.safetensors")]
    source = (
        "from transformers import GPT2Config, GPT2Model\n"
        "GPT2Model(GPT2Config(n_layer=1, n_embd=4, n_head=1)).save_pretrained('tuned')"
    )
    with pytest.raises(UserError, match="tuned"):
        import_script(source)
    assert [file.read_bytes() for file in files] == [ORIGINAL, ORIGINAL]


@pytest.mark.slow
def test_import_cannot_replace_sb3_agent():
    pytest.importorskip("stable_baselines3")
    source = "from stable_baselines3 import PPO; PPO('MlpPolicy', 'CartPole-v1').save('ppo')"
    import_script(source)
    os.utime("ppo.zip", (0, 0))
    trained = Path("ppo.zip").read_bytes()
    with pytest.raises(UserError, match=r"ppo\.zip"):
        import_script(source)
    assert Path("ppo.zip").read_bytes() == trained


def test_stopped_import_undoes_its_earlier_changes():
    files = [write_file(name) for name in ("history.csv", "plots/loss.png", "last.pt")]
    source = "Path('history.csv').write_text('new'); shutil.rmtree('plots'); torch.save({}, PATH)"
    with pytest.raises(UserError, match=r"last\.pt"):
        import_script(source, "last.pt")
    assert [file.read_bytes() for file in files] == [ORIGINAL] * 3
    assert not Path(".mlscale-backups").exists()


def test_import_keeps_backup_of_file_that_it_first_appends_to_and_moves():
    write_file("a.csv")
    write_file("b.csv")
    import_script(
        "with open('a.csv', 'a') as file: file.write('!')\n"
        "os.rename('b.csv', 'c.csv'); os.remove('a.csv'); os.remove('c.csv')"
    )
    assert read_backups() == {"a.csv": ORIGINAL + b"!", "c.csv": ORIGINAL}


def test_import_may_log_cache_download_and_save_new_files():
    for name in ("images/train.log", "cache/tokens.pkl", "images/cache.pt", "mnist.npz", "x.bin"):
        write_file(name)
    write_file("server/mnist.npz")
    write_file("compiled/net.pyc")
    with zipfile.ZipFile("server/rows.zip", "w") as archive:
        archive.write("x.bin")
    source = """
import tempfile, urllib.request, zipfile
with open('images/train.log', 'a') as file: file.write('!')
torch.save(1, 'cache/tokens.pkl'); torch.save(1, 'images/cache.pt')
urllib.request.urlretrieve(Path('server/mnist.npz').absolute().as_uri(), 'mnist.npz')
with zipfile.ZipFile('server/rows.zip') as archive: archive.extractall()
np.memmap('x.bin')
Path('compiled/net.pyc').write_bytes(b'new')
for epoch in range(2): torch.save(epoch, 'model.pt')
with tempfile.TemporaryDirectory() as directory: torch.save(1, f'{directory}/model.pt')
"""
    assert import_script(source, inputs=["images"]) == []
    assert Path("images/train.log").read_bytes() == ORIGINAL + b"!"
    assert [torch.load(name) for name in ("cache/tokens.pkl", "images/cache.pt", "model.pt")] == [
        1
    ] * 3
    assert not Path(".mlscale-backups").exists()


def test_function_may_replace_any_file_but_an_input():
    other, probed = write_file("other.pt"), write_file("probed.pt")

    def save(path):
        torch.save(1, path)

    with protect_user_files(ProtectionScope(("probed.pt",))):
        save(other)
        with pytest.raises(UserError, match=r"probed\.pt"):
            save(probed)
    assert (torch.load(other), probed.read_bytes()) == (1, ORIGINAL)
    torch.save(2, probed)
    assert torch.load(probed) == 2


@pytest.mark.parametrize("route", ["function", "pickle"])
def test_probe_stops_indirect_import(route, capsys):
    other = write_file("other.pt")
    Path("unguarded.py").write_text(f"{NETWORK}torch.save(1, 'other.pt')\n")
    if route == "function":
        torch.save(torch.nn.Linear(2, 2).state_dict(), "model.pt")
        Path("net.py").write_text("def build():\n    import unguarded\n")
        options = ["--model-factory", "net.py:build"]
    else:
        Path("model.pt").write_bytes(pickle.PROTO + b"\x02cunguarded\nNet\n.")
        options = ["--trust"]
    assert run_command(["quant", "probe", "--ckpt", "model.pt", "--out", "run", *options]) == 2
    assert "error: importing your code would overwrite other.pt" in capsys.readouterr().err.lower()
    assert other.read_bytes() == ORIGINAL
    assert not Path("run").exists()


@pytest.mark.parametrize(
    "command",
    [
        "batch train --task unguarded.py:make",
        "batch train --preset tiny --controller unguarded.py:Net",
        "decentral train --preset tiny --algorithm unguarded:Net",
        "atari eval --preset tiny --agent unguarded:make",
        "rl train --env unguarded:Env-v0",
        "qd run --task unguarded.py:make",
    ],
)
def test_command_stops_import(command, capsys):
    other = write_file("other.pt")
    Path("unguarded.py").write_text(f"{NETWORK}torch.save(1, 'other.pt')\n")
    assert run_command(command.split()) == 2
    assert "overwrite other.pt" in capsys.readouterr().err
    assert other.read_bytes() == ORIGINAL


def test_worker_protects_inputs_of_driver(monkeypatch):
    labels = write_file("labels.csv")
    Path("unguarded.py").write_text("open('labels.csv', 'w').close()\n")
    Path("importing_work.py").write_text("def run(*_):\n    import unguarded\n    yield {}\n")
    monkeypatch.syspath_prepend(Path.cwd())
    with protect_user_files(ProtectionScope(("labels.csv",))):
        events = list(LocalEngine(num_workers=1).run("importing_work:run", [Job("only", {})], {}))
    assert "labels.csv, an input" in repr(events)
    assert labels.read_bytes() == ORIGINAL


@pytest.mark.slow
def test_files_survive_a_kill_in_a_script_that_first_imports_its_libraries():
    files = [write_file(name) for name in ("a.pt", "b.safetensors")]
    write_file("history.csv")
    Path("unguarded.py").write_text("""
import contextlib, os, sys
assert "torch" not in sys.modules
import torch
from safetensors.torch import save_file
with contextlib.suppress(Exception): torch.save({}, "a.pt")
with contextlib.suppress(Exception): save_file({}, "b.safetensors")
open("history.csv", "w")
os._exit(9)
""")
    code = "import mlscale.core.user_code.loading as m; m.load_user_module('unguarded.py', '')"
    assert run_python("-c", code, fresh=True).returncode == 9
    assert [file.read_bytes() for file in files] == [ORIGINAL, ORIGINAL]
    assert read_backups() == {"history.csv": ORIGINAL}


def test_guard_skips_a_native_writer_that_does_not_exist(monkeypatch):
    events = []
    torch = ModuleType("torch")
    # It has no `PyTorchFileWriter` at all, and its `ScriptModule` lacks both methods.
    torch._C = SimpleNamespace(
        ScriptModule=SimpleNamespace(), ScriptFunction=SimpleNamespace(save=lambda *_: None)
    )
    monkeypatch.setattr(native_writers, "sys", SimpleNamespace(audit=lambda *x: events.append(x)))
    native_writers._wrap_writers(torch)
    torch._C.ScriptFunction.save(None, "model.pt")
    assert [event[:2] for event in events] == [("open", "model.pt")]
    assert not vars(torch._C.ScriptModule)
