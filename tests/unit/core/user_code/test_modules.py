"""The module, working directory and command line that a user's file gets during a command."""

import os
import pickle
import sys
import threading
from pathlib import Path

import pytest
from runner import run_python

from mlscale.core.errors import UserError
from mlscale.core.inputs.recorder import InputRecorder, record_inputs
from mlscale.core.user_code.loading import load_user_module, translate_user_errors
from mlscale.core.user_code.modules import user_code_scope
from mlscale.core.user_code.sources import MLSCALE_PATH_PREFIX

MOVES = "import os\nos.chdir(os.path.dirname(__file__))\n"


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def load(name, text, flag="--task"):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text)
    return load_user_module(name, flag)


def as_mlscale(source, **names):
    """Evaluate an expression as mlscale's code, since the tests themselves count as a user's."""
    return eval(compile(source, f"{MLSCALE_PATH_PREFIX}caller.py", "eval"), {"os": os, **names})


def run_command(body, files):
    """Run statements as a command would, and return their variables."""
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    names = {"os": os, "load": load_user_module, "translate": translate_user_errors}
    with user_code_scope():
        exec(compile(body, f"{MLSCALE_PATH_PREFIX}command.py", "exec"), names)
    return names


def test_every_call_of_user_code_sees_its_directory_and_the_command_does_not(tmp_path):
    code = """
def get():
    return os.getcwd()

def generate():
    yield os.getcwd()
    yield os.getcwd()

def fail():
    raise ValueError(os.getcwd())
"""
    body = """
module = load("a/mine.py", "--task")
mine, command = [module.get()], [os.getcwd()]
for directory in module.generate():
    mine.append(directory)
    command.append(os.getcwd())
try:
    module.fail()
except ValueError as error:
    mine.append(error.args[0])
with translate("a library's object"):
    mine.append(os.getcwd())
command.append(os.getcwd())
"""
    names = run_command(body, {"a/mine.py": MOVES + code})
    assert names["mine"] == [str(tmp_path / "a")] * 5
    assert names["command"] == [str(tmp_path)] * 4
    assert Path.cwd() == tmp_path
    assert "mlscale" not in map(sys.monitoring.get_tool, range(6))


def test_first_change_of_directory_in_a_nested_function_is_undone_for_the_command(tmp_path):
    code = "import os\ndef move(): os.chdir('a')\ndef step(): move(); return os.getcwd()\n"
    body = """
module = load("a/mine.py", "--task")
seen = [module.step(), os.getcwd(), module.get()]
"""
    names = run_command(body, {"a/mine.py": code + "def get(): return os.getcwd()"})
    assert names["seen"] == [str(tmp_path / "a"), str(tmp_path), str(tmp_path / "a")]


def test_later_file_is_found_and_imported_in_the_directory_of_the_command(tmp_path):
    files = {
        "a/first.py": MOVES + "def get(): return os.getcwd()",
        "b/second.py": "import os\nSTART = os.getcwd()",
    }
    body = """
first = load("a/first.py", "--task")
seen = [load("b/second.py", "--graph").START, first.get()]
"""
    assert run_command(body, files)["seen"] == [str(tmp_path), str(tmp_path / "a")]


def test_module_that_is_already_imported_gets_its_directory_in_the_next_command(tmp_path):
    files = {"moving_package/__init__.py": MOVES + "def get(): return os.getcwd()"}
    try:
        for _ in range(2):
            names = run_command('seen = load("moving_package", "--task").get()', files)
            assert names["seen"] == str(tmp_path / "moving_package")
    finally:
        del sys.modules["moving_package"]


def test_inputs_are_named_and_saved_from_the_directory_of_the_command(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "a/rows.txt").write_text("rows")
    os.utime("a/rows.txt", (0, 0))
    saved_in = []
    save = as_mlscale("lambda: saved_in.append(os.getcwd())", saved_in=saved_in)
    with record_inputs(InputRecorder(save=save)) as recorder:
        files = {"a/mine.py": MOVES + "open('rows.txt').close()"}
        run_command('load("a/mine.py", "--task")', files)
    assert sorted(recorder.fingerprints) == ["a/mine.py", "a/rows.txt"]
    assert saved_in == [str(tmp_path)]


def test_background_thread_cannot_move_the_command(tmp_path):
    errors = []

    def move():
        try:
            os.chdir(tmp_path.parent)
        except RuntimeError as error:
            errors.append(error)

    with user_code_scope():
        load("mine.py", "")
        thread = threading.Thread(target=move)
        thread.start()
        thread.join()
        assert Path.cwd() == tmp_path
    assert len(errors) == 1


def test_script_parses_none_of_the_flags_of_the_command(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["mlscale", "--width", "3"])
    code = "import argparse\np = argparse.ArgumentParser()\np.add_argument('--width', default=8)\n"
    with user_code_scope():
        assert load("vae.py", code + "args = p.parse_args()").args.width == 8
        assert sys.argv == ["mlscale", "--width", "3"]


def test_error_names_the_file_as_it_was_typed():
    with user_code_scope(), pytest.raises(UserError) as error:
        load("a/mine.py", MOVES + "1 / 0")
    assert error.value.hint == f"raised at {Path('a/mine.py')}:3"


def test_options_share_a_file_but_one_option_starts_it_again():
    with user_code_scope():
        first = load("mine.py", "", "--model-factory")
        assert load_user_module("./mine.py", "--task") is first
        assert load_user_module("mine.py", "--model-factory") is not first


def test_scope_leaves_no_module_or_import_path_behind():
    path = list(sys.path)
    with user_code_scope():
        module = load("a/unique_name.py", "")
        assert sys.modules["unique_name"] is module
    assert "unique_name" not in sys.modules
    assert sys.path == path


@pytest.mark.parametrize("module_name", ["__main__", "mine"])
def test_stored_pickles_find_the_classes_of_a_file(module_name, monkeypatch):
    # A module that an earlier test imported by name, as in `mine:Irregular`, stays imported.
    monkeypatch.delitem(sys.modules, "mine", raising=False)
    with user_code_scope():
        module = load("mine.py", "class Rows: pass")
        assert pickle.loads(f"c{module_name}\nRows\n.".encode()) is module.Rows


def test_new_process_unpickles_the_classes_of_files_whose_names_are_taken():
    names = ["a/net.py", "b/net.py", "b/random.py", "b/net.v2.py"]
    with user_code_scope():
        classes = [load(name, f"class Rows: file = {name!r}").Rows for name in names]
        Path("classes.pkl").write_bytes(pickle.dumps(classes))
        path = list(sys.path)
    code = f"""
import multiprocessing.pool, pickle, sys
sys.path[:] = {path!r}
print(*(cls.file for cls in pickle.load(open("classes.pkl", "rb"))))
"""
    done = run_python("-c", code, fresh=True)
    assert done.stdout.split() == names, done.stderr
