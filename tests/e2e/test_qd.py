"""`mlscale qd` as a user runs it: stopped and resumed, and its page in a browser."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
from typing import TYPE_CHECKING, Any

import pytest
from runner import TIMEOUT_S, run_mlscale, start_mlscale, wait_until

from mlscale.core.checkpoints import checkpoint_steps
from mlscale.core.runs import open_run
from mlscale.rl.qd import run as runs
from mlscale.rl.qd.config import tiny
from mlscale.rl.qd.page import pack

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = pytest.mark.slow
CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")
FREQUENT_CHECKPOINTS = '{"checkpoint_every_s": 0.01, "report": false}'
RESUMABLE = ["--batch", "256", "--evaluations", "300k", "--config", "often.json"]


class Browser:
    """Chromium without a window, led through its pipe: nothing listens on any port."""

    def __init__(self, profile: Path) -> None:
        # Chromium reads orders from file 3 and answers on file 4
        (theirs_in, ours_out), (ours_in, theirs_out) = os.pipe(), os.pipe()
        command = [
            "bash",
            "-c",
            f'exec "$@" 3<&{theirs_in} 4>&{theirs_out}',
            "sh",
            str(CHROMIUM),
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-background-networking",
            "--host-resolver-rules=MAP * ~NOTFOUND",
            "--remote-debugging-pipe",
            f"--user-data-dir={profile}",
            "about:blank",
        ]
        self._process = subprocess.Popen(
            command, pass_fds=(theirs_in, theirs_out), stderr=subprocess.DEVNULL
        )
        os.close(theirs_in)
        os.close(theirs_out)
        self._out, self._in = os.fdopen(ours_out, "wb", 0), os.fdopen(ours_in, "rb")
        self._number, self._session = 0, {}
        self.events: list[dict[str, Any]] = []
        targets = self.call("Target.getTargets")["targetInfos"]
        page = next(target for target in targets if target["type"] == "page")
        found = self.call("Target.attachToTarget", targetId=page["targetId"], flatten=True)
        self._session = {"sessionId": found["sessionId"]}
        for domain in ("Page", "Runtime", "Network"):
            self.call(f"{domain}.enable")
        size = {"width": 1200, "height": 1800, "deviceScaleFactor": 1, "mobile": False}
        self.call("Emulation.setDeviceMetricsOverride", **size)

    def call(self, method: str, **params: Any) -> dict[str, Any]:
        self._number += 1
        order = {"id": self._number, "method": method, "params": params, **self._session}
        self._out.write(json.dumps(order).encode() + b"\0")
        while (answer := self._read()).get("id") != self._number:
            self.events.append(answer)
        return answer["result"]

    def _read(self) -> dict[str, Any]:
        text = bytearray()
        while (letter := self._in.read(1)) != b"\0":
            assert letter, "the browser has ended"
            text += letter
        return json.loads(text)

    def open(self, file: Path) -> None:
        self.call("Page.navigate", url=file.resolve().as_uri())
        while all(event["method"] != "Page.loadEventFired" for event in self.events):
            self.events.append(self._read())

    def value(self, script: str) -> Any:
        found = self.call("Runtime.evaluate", expression=script, returnByValue=True)
        return found["result"].get("value")

    def click(self, x: float, y: float) -> None:
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def press(self, key: str) -> None:
        for kind in ("keyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=kind, key=key)

    def close(self) -> None:
        with contextlib.suppress(AssertionError):
            self.call("Browser.close")
        self._process.wait(timeout=TIMEOUT_S)
        self._out.close()
        self._in.close()


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("needs Chromium")
    started = Browser(tmp_path / "profile")
    yield started
    started.close()


def run(*arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
    return run_mlscale("qd", *arguments, **options)


ROWS = """[...document.querySelectorAll("#archive .chosen .facts div")]
    .map((one) => [...one.children].map((part) => part.textContent))"""
PLACE = """(({ x, y, width, height }) => [x, y, width, height])(
    document.querySelector("#archive .map canvas").getBoundingClientRect())"""


def chosen(browser: Browser) -> dict[str, str]:
    """Return what the page says of the cell that is chosen."""
    return dict(browser.value(ROWS))


def errors_in(browser: Browser) -> list[dict[str, Any]]:
    return [event for event in browser.events if event["method"] == "Runtime.exceptionThrown"]


def click_at(browser: Browser, across: float, up: float) -> None:
    """Click on the map, at shares of its width and height."""
    x, y, width, height = browser.value(PLACE)
    browser.click(x + across * width, y + (1 - up) * height)


def test_a_click_on_the_map_shows_the_solution(browser: Browser, tmp_path: Path) -> None:
    done = run("run", "--evaluations", "200k", "--out", "run", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    page = tmp_path / "run" / "report.html"
    assert page.stat().st_size < 3_000_000
    browser.open(page)
    # It begins with a good solution unlike the best, an arm stretched to the right
    assert float(chosen(browser)["hand x"]) > 0.98
    rows = (tmp_path / "run" / "archive.csv").read_text().splitlines()[1:]
    lines = {row.rpartition(",")[2]: row.split(",") for row in rows}
    for key, cell in (
        (None, 44 * 64 + 25),
        ("ArrowRight", 45 * 64 + 25),
        ("ArrowUp", 45 * 64 + 26),
    ):
        if key:
            browser.press(key)
        else:
            click_at(browser, 44.5 / 64, 25.5 / 64)
        found, line = chosen(browser), lines[str(cell)]
        assert found["cell"] == str(cell)
        shown = [found["fitness"], found["hand x"], found["hand y"]]
        assert list(map(float, shown)) == list(map(float, line[8:11]))
        genome = json.loads(browser.value("document.querySelector('#archive code').textContent"))
        assert genome == list(map(float, line[:8]))
    drawn = "document.querySelector('#archive .behaviour canvas').toDataURL()"
    before = browser.value(drawn)
    click_at(browser, 0.2, 0.5)
    assert browser.value(drawn) != before
    click_at(browser, 0.01, 0.01)
    assert chosen(browser) == {"cell": "0, empty"}
    assert errors_in(browser) == []
    asked = [e["params"]["request"]["url"] for e in browser.events if "request" in e["params"]]
    assert {url.partition(":")[0] for url in asked} == {"file", "data"}


def test_a_page_without_room_for_genomes_has_the_rest(
    browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pack, "MOST_GENOME_BYTES", 0)
    filled = open_run("qd.run", tiny(), out=tmp_path / "run")
    filled.finish(runs.run(tiny(), filled))
    browser.open(tmp_path / "run" / "report.html")
    click_at(browser, 0.5, 0.9)
    assert "fitness" in chosen(browser)
    assert browser.value("document.querySelector('#archive .behaviour').hidden")
    where = browser.value("document.querySelector('#archive code').textContent")
    line = int(where.removeprefix("archive.csv, line ").partition(":")[0])
    row = (tmp_path / "run" / "archive.csv").read_text().splitlines()[line - 1]
    assert row.rpartition(",")[2] == chosen(browser)["cell"]
    assert errors_in(browser) == []


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of an uninterrupted run."""
    folder = tmp_path_factory.mktemp("qd")
    (folder / "often.json").write_text(FREQUENT_CHECKPOINTS)
    done = run("run", *RESUMABLE, "--out", "whole", cwd=folder, fresh=True)
    assert done.returncode == 0, done.stderr
    return folder / "whole"


@pytest.mark.parametrize(("number", "code"), [(signal.SIGKILL, -9), (signal.SIGINT, 130)])
def test_stopped_run_resumes_to_uninterrupted_archive(
    number: int, code: int, whole: Path, tmp_path: Path
) -> None:
    (tmp_path / "often.json").write_text(FREQUENT_CHECKPOINTS)
    process = start_mlscale("qd", "run", *RESUMABLE, "--out", "stopped", cwd=tmp_path)
    wait_until(lambda: checkpoint_steps(tmp_path / "stopped" / "checkpoints"), process)
    process.send_signal(number)
    process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == code
    assert run("run", *RESUMABLE, "--out", "stopped", cwd=tmp_path).returncode == 0
    for file in ("archive.csv", "metrics.jsonl"):
        assert (tmp_path / "stopped" / file).read_bytes() == (whole / file).read_bytes()
