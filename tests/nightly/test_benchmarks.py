"""Every benchmark script that the manual cites runs to its end with `--tiny`."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from importlib.util import find_spec

import pytest
from benchmark_cases import BENCHMARKS, CASES, ROOT, contains_row
from huggingface_hub import try_to_load_from_cache
from runner import TIMEOUT_S
from scipy import stats

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks require Linux"),
]

NETWORK_GUARD = ROOT / "tests/e2e/network_guard"
# In its own namespaces, a script needs no root, has no route out and cannot alter the host's links.
NAMESPACE_SETUP = 'mount -t tmpfs tmpfs /run; ip link set lo up; exec "$@"'
UNSHARE = ["unshare", "-rnm", "sh", "-ec", NAMESPACE_SETUP, "sh"]
NAMESPACE_CHECK = (
    "ip link add br0 type bridge; ip link add v0 type veth peer name v1; ip netns add n;"
    "tc qdisc add dev v0 root tbf rate 1mbit burst 20kb latency 1ms; ip netns exec n sysctl -V"
)


def skip_if_unavailable(case):
    missing = [name for name in case.modules if find_spec(name) is None]
    missing += [name for name in case.programs if shutil.which(name) is None]
    for name in case.tokenizers:
        if not isinstance(try_to_load_from_cache(name, "tokenizer.json"), str):
            missing.append(name)
    if missing:
        pytest.skip(f"requires {', '.join(missing)}")
    if case.uses_namespaces:
        try:
            subprocess.run([*UNSHARE, "sh", "-ec", NAMESPACE_CHECK], check=True)
        except (OSError, subprocess.CalledProcessError):
            pytest.skip("requires user and network namespaces, ip, tc and sysctl")


def run_case(case, directory):
    """Run a script in a new interpreter without network access, and return its output."""
    command = [sys.executable, BENCHMARKS / case.script, *case.command.split()[1:], "--tiny"]
    network_log = directory / "network.jsonl"
    network_log.touch()
    env = dict(os.environ)
    if case.uses_namespaces:
        command = [*UNSHARE, *command]
    else:
        paths = [str(NETWORK_GUARD), env.get("PYTHONPATH")]
        env["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        env["NETWORK_GUARD_LOG"] = str(network_log)
    with subprocess.Popen(
        command, cwd=directory, env=env, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        try:
            output, _ = process.communicate(timeout=TIMEOUT_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    sys.stdout.write(output)  # shown if the test fails
    assert process.returncode == 0
    records = map(json.loads, network_log.read_text().splitlines())
    blocked_hosts = {record["target"] for record in records if record["event"] != "start"}
    assert blocked_hosts <= {socket.gethostname()}  # torchrun looks up this machine's name
    return output


def check_values_file(path, output):
    """Check that an experiment's file of values by seed gives the figures that it printed."""
    text = path.read_text()
    assert str(path.parents[3]) not in text  # The file is meant to be committed.
    content = json.loads(text)
    assert content["is_tiny"]
    assert content["tests"] or content["measurements"]
    for run in content["runs"].values():
        assert run["versions"]["mlscale"]
        assert run["tables"] or content["measurements"]
    for test in content["tests"]:
        effects = list(test["effects"].values())
        assert len(effects) == 2
        if test["ci95"] is None:
            assert effects[0] == pytest.approx(effects[1])
            continue
        low, high = test["ci95"]
        if path.stem != "word_boundaries":  # Its intervals also resample the test examples.
            low, high = stats.ttest_1samp(effects, 0).confidence_interval()
        assert f"{test['claim']}: {sum(effects) / 2:.3f} [{low:.3f}, {high:.3f}]" in output


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.command)
def test_tiny_benchmark_prints_its_rows(case, tmp_path):
    skip_if_unavailable(case)
    output = run_case(case, tmp_path)
    rows = list(case.rows)
    for module, row in case.peer_rows.items():
        rows.append(row if find_spec(module) else f"{module} is omitted")
    assert not [row for row in rows if not contains_row(output, row)]
    assert not re.findall(r".*\b(?:nan|inf)\b.*", output)
    for name in case.files:
        assert (tmp_path / name).stat().st_size > 0
        if name.startswith("runs/tiny/values/"):
            check_values_file(tmp_path / name, output)
