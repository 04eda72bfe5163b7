"""Skip markers for Windows, and process control that works there as well as on POSIX systems."""

import ctypes
import functools
import gc
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

IS_WINDOWS = sys.platform == "win32"
IS_WINE = IS_WINDOWS and hasattr(ctypes.WinDLL("ntdll"), "wine_get_version")
IS_ROOT = not IS_WINDOWS and os.geteuid() == 0
TESTS_DIR = str(Path(__file__).parents[1])
SYMLINK_PRIVILEGE_WINERROR = 1314
SIGKILL = getattr(signal, "SIGKILL", signal.SIGTERM)
"""Ends a process at once. On Windows, `os.kill` does that for every signal but Ctrl-C."""
# These name test cases, which are collected on Windows as well.
SIGSTOP, SIGUSR1, SIGUSR2 = (
    getattr(signal, name, name) for name in ("SIGSTOP", "SIGUSR1", "SIGUSR2")
)

OWN_TERMINAL = (
    {"creationflags": subprocess.CREATE_NO_WINDOW} if IS_WINDOWS else {"start_new_session": True}
)
"""Options of `subprocess.Popen` for a process that `press_ctrl_c` can reach."""

# Windows sends Ctrl-C to a console, and only a process that is attached to it can do so.
SEND_CONSOLE_EVENT = """
import ctypes, signal, sys
signal.signal(signal.SIGINT, signal.SIG_IGN)
signal.signal(signal.SIGBREAK, signal.SIG_IGN)
kernel32 = ctypes.WinDLL("kernel32")
kernel32.FreeConsole()
assert kernel32.AttachConsole(int(sys.argv[1]))
assert kernel32.GenerateConsoleCtrlEvent(int(sys.argv[2]), 0)
"""


def needs_posix(feature):
    """Return a marker that skips a test on Windows, which lacks the named feature."""
    return pytest.mark.skipif(IS_WINDOWS, reason=f"needs POSIX: {feature}")


needs_windows = pytest.mark.skipif(not IS_WINDOWS, reason="needs Windows")


def fails_in_wine(cause):
    """Return a marker that skips a test under Wine. docs/platform_testing.md has the evidence."""
    return pytest.mark.skipif(IS_WINE, reason=f"fails only in Wine: {cause}")


def native(text):
    """Return the expected text of a message, with this system's separator in its paths."""
    return text.replace("/", os.sep)


def shell_quotes(text):
    """Return the expected text of a command, with this system's quotes."""
    return text.replace("'", '"') if IS_WINDOWS else text


def release_mapped_files():
    """Collect the models of earlier runs, because Windows cannot replace a file that they map."""
    if IS_WINDOWS:
        gc.collect()


def make_store():
    """Return a store for the ranks of one process. torch has no `HashStore` on Windows."""
    import torch.distributed as dist

    if IS_WINDOWS:
        return dist.TCPStore("127.0.0.1", 0, is_master=True)
    return dist.HashStore()


def use_posix_text_defaults():
    """Make `Path.read_text` and `write_text` default to UTF-8 and LF, but only for test code.

    A test's input is then the same on Windows, while mlscale still meets the system's defaults.
    """

    read_text, write_text = Path.read_text, Path.write_text

    def is_called_by_test():
        return sys._getframe(2).f_code.co_filename.startswith(TESTS_DIR)

    @functools.wraps(read_text)
    def read(path, encoding=None, errors=None, **options):
        if is_called_by_test():
            encoding = encoding or "utf-8"
        return read_text(path, encoding, errors, **options)

    @functools.wraps(write_text)  # a test pickles it
    def write(path, data, encoding=None, errors=None, newline=None):
        if is_called_by_test():
            encoding = encoding or "utf-8"
            newline = newline or "\n"
        return write_text(path, data, encoding, errors, newline)

    Path.read_text, Path.write_text = read, write


def open_terminal(rows, columns):
    """Return the controlling and the terminal end of a pseudo-terminal, or skip the test."""
    termios = pytest.importorskip("termios", reason="needs POSIX: pseudo-terminals")
    leader, follower = os.openpty()
    termios.tcsetwinsize(follower, (rows, columns))
    return leader, follower


def press_ctrl_c(process):
    """Interrupt a process that was started with `OWN_TERMINAL`, and all of its workers."""
    if IS_WINDOWS:
        send_console_event(process, signal.CTRL_C_EVENT)
    else:
        os.killpg(process.pid, signal.SIGINT)


def send_console_event(process, event):
    """Send Ctrl-C or Ctrl-Break to all processes of a console on Windows."""
    arguments = [str(process.pid), str(int(event))]
    subprocess.run([sys.executable, "-c", SEND_CONSOLE_EVENT, *arguments], check=True)


def is_running(pid):
    """Return whether a process exists and has not exited."""
    if IS_WINDOWS:
        import _winapi

        try:
            handle = _winapi.OpenProcess(_winapi.SYNCHRONIZE, False, pid)
        except OSError:
            return False
        try:
            return _winapi.WaitForSingleObject(handle, 0) == _winapi.WAIT_TIMEOUT
        finally:
            _winapi.CloseHandle(handle)
    if sys.platform == "linux":
        try:
            stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8")
        except (FileNotFoundError, ProcessLookupError):
            return False
        return stat.rpartition(")")[2].split()[0] not in "ZX"
    state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, check=False)
    return state.stdout.strip()[:1] not in (b"", b"Z")
