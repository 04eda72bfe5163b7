"""Windows cannot delete, replace or rename a path while a file in it is open or memory-mapped.

Linux allows all of this, and Wine allows renaming a directory. `record_changes_to_open_files`
finds such calls on Linux, where /proc lists the files of a process.
"""

import contextlib
import gc
import os
import sys
import traceback
from pathlib import Path

import mlscale

PACKAGE_DIR = str(Path(mlscale.__file__).parent)


def list_open_files():
    """Return the paths of the files that this process has open or mapped."""
    lines = Path("/proc/self/maps").read_text(encoding="utf-8").splitlines()
    paths = {line[line.index("/") :] for line in lines if "/" in line}
    for descriptor in Path("/proc/self/fd").iterdir():
        if descriptor.is_file():  # `shutil.rmtree` opens directories only on POSIX.
            with contextlib.suppress(OSError):
                paths.add(str(descriptor.readlink()))
    return paths


def record_changes_to_open_files(monkeypatch):
    """Return a list that collects the calls of mlscale that Windows would reject."""
    violations = []

    def watch(name):
        function = getattr(os, name)

        def watched(*paths, **options):
            dir_fd = options.get("dir_fd")
            root = Path.cwd() if dir_fd is None else Path(f"/proc/self/fd/{dir_fd}")
            changed = [root / os.fsdecode(path) for path in paths]
            prefixes = tuple(f"{path.parent.resolve() / path.name}/" for path in changed)
            affected = [file for file in list_open_files() if f"{file}/".startswith(prefixes)]
            if affected and sys._getframe(2).f_code.co_name == "rename_path":
                gc.collect()  # It does so before it tries again.
                affected = [file for file in affected if file in list_open_files()]
            # `hold_lock` expects this to fail on Windows, where the release deletes the file.
            is_lock = sys._getframe(2).f_code.co_name == "hold_lock"
            if affected and not is_lock:
                stack = traceback.extract_stack()
                callers = [frame.name for frame in stack if frame.filename.startswith(PACKAGE_DIR)]
                # `TemporaryFile` deletes its open file on POSIX, and lets Windows do so on closing.
                if callers and not any(frame.name == "TemporaryFile" for frame in stack):
                    violations.append(f"{name} in {' > '.join(callers[-3:])}: {affected[0]}")
            return function(*paths, **options)

        monkeypatch.setattr(os, name, watched)

    for name in ("rename", "replace", "unlink", "remove"):
        watch(name)
    return violations
