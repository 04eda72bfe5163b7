"""The Ray engine on real local clusters, tested against the same contract as the local engine.

Every process here, including Ray's own, runs under the guard in network_guard/, which blocks
connections to other machines. A blocked attempt fails the test.
"""

import contextlib
import dataclasses
import functools
import importlib.util
import ipaddress
import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
import strict_device
from matrix import nightly
from platforms import SIGKILL, needs_posix

import mlscale
from mlscale.core.engine.factory import make_engine
from mlscale.core.engine.jobs import (
    Job,
    JobFailed,
    JobFiles,
    JobFinished,
    JobProgressed,
    JobRecorded,
    JobWorkspace,
    WorkerLost,
)
from mlscale.core.engine.ray_isolation import isolate_ray
from mlscale.core.engine.ray_worker import create_driver_context
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.inputs.recorder import record_inputs, track_input

pytestmark = [
    pytest.mark.slow,
    # Ray waits a second for each process that it kills, and a busy machine takes longer.
    pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning"),
]
ray = pytest.importorskip("ray")

GUARD_DIR = Path(__file__).parent / "network_guard"
GUARD_PROBE = "192.0.2.1"  # reserved for documentation; passed to the audit hook, not to a socket
HEARTBEAT_TIMEOUT_S = 3.0

WORK_MODULE_SOURCE = """
import os, signal, sys, time
from pathlib import Path

from mlscale.core.engine.jobs import Progress
from mlscale.core.errors import UserError


def count(payload, finished):
    for i in range(len(finished), payload["num"]):
        yield {"i": i}
        if i < payload.get("lives", 0):
            # Wait until the record has arrived, or it would be lost with its worker.
            while not Path(payload["received"], str(i)).exists():
                time.sleep(0.02)
            os.kill(os.getpid(), signal.SIGKILL)


def read_file(payload, finished):
    from mlscale.core.inputs.recorder import track_input

    track_input(Path(payload["file"]))
    yield {"text": Path(payload["file"]).read_text()}


def inspect_worker(payload, finished):
    try:
        sys.audit("socket.connect", None, (payload["probe"], 80))
    except PermissionError:
        yield {"home": os.path.expanduser("~"), "auth_mode": os.environ["RAY_AUTH_MODE"]}


def mixed(payload, finished):
    yield None
    yield Progress({"frac": 0.5})
    yield {"omp": os.environ["OMP_NUM_THREADS"]}
    print("to stdout")
    raise {"user": UserError("bad input", "give good input"), "bug": ValueError("a bug")}[
        payload["what"]
    ]


def hang(payload, finished):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    Path(payload["pids"], str(os.getpid())).touch()
    yield {"i": 0}
    if payload["where"] == "sleep":
        time.sleep(1000)
    if payload["where"] == "c":
        sum(range(10**15))


def beat(payload, finished):
    for _ in range(round(payload["seconds"] / 0.2)):
        time.sleep(0.2)
        yield None
    yield {"i": 0}


def wait_for_file(payload, finished):
    if not finished:
        yield {"end": False}
        while not Path(payload["file"]).exists():
            time.sleep(0.05)
            yield None
    yield {"end": True}


def use_gpu(payload, finished):
    import torch

    on_device = torch.ones(1, device=payload["device"])
    yield {"device": str(on_device.device), "gpu": os.environ["CUDA_VISIBLE_DEVICES"]}
    yield from wait_for_file(payload, ())


def extend_output(payload, finished):
    folder = Path(payload["folder"])
    (folder / "checkpoints").mkdir()
    (folder / "checkpoints" / "0").touch()
    text = Path(payload["input"]).read_text() + (folder / "earlier").read_text()
    (folder / "output.json").write_text(f"{text} in {folder}")
    yield {"folder": str(folder)}


def save_model(payload, finished):
    from mlscale.core.engine.jobs import JobFiles

    yield JobFiles({"weights": bytes(range(256)) * (payload["mb"] << 12)}, "models/a")
    yield {"i": 0}


def block_in_loader(payload, finished):
    # Leave a DataLoader worker stuck in a read, then end the job as the payload says.
    from torch.utils.data import DataLoader

    class Stuck:  # A local class works only with forked workers.
        def __len__(self):
            return 2

        def __getitem__(self, index):
            time.sleep(1000 * index)
            return os.getpid()

    sys.batches = iter(DataLoader(Stuck(), num_workers=1, multiprocessing_context="fork"))
    yield {"child": int(next(sys.batches))}
    while payload["end"] == "never":
        time.sleep(0.05)
        yield None
"""


@pytest.fixture(scope="module", autouse=True)
def guard_log(tmp_path_factory):
    """Make the work functions importable, install the network guard and yield its log path."""
    folder = tmp_path_factory.mktemp("works")
    (folder / "mlscale_test_ray_works.py").write_text(WORK_MODULE_SOURCE)
    root = Path(mlscale.__file__).parents[1]
    log = folder / "guard.jsonl"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join(map(str, (GUARD_DIR, root, folder))))
        patch.setenv("NETWORK_GUARD_LOG", str(log))
        patch.setenv("no_proxy", "*")
        patch.setenv("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
        patch.setenv("PYTHONBREAKPOINT", "")  # `ray.init` overwrites it
        for name in ("RAY_ADDRESS", "RAY_AUTH_MODE"):
            patch.delenv(name, raising=False)
        spec = importlib.util.spec_from_file_location("guard", GUARD_DIR / "sitecustomize.py")
        spec.loader.exec_module(importlib.util.module_from_spec(spec))
        yield log


@pytest.fixture(autouse=True)
def fail_on_blocked_calls(guard_log):
    yield
    events = read_guard_log(guard_log)
    guard_log.write_text("")
    assert not [e for e in events if e["event"] != "start" and e["target"] != GUARD_PROBE]


@pytest.fixture(scope="class")
def cluster(guard_log):
    """Start one cluster, whose two cores are on a node that can be removed."""
    from ray.cluster_utils import Cluster

    with isolate_ray(ray):
        # An exit handler would hold the last reference to a node's gRPC client. On Python 3.14,
        # forked processes clear these handlers, and destroying the client there crashes.
        cluster = Cluster(shutdown_at_exit=False)
        try:
            cluster.add_node(
                num_cpus=0, include_dashboard=False, include_log_monitor=False, no_monitor=True
            )
            cluster.add_node(num_cpus=2)
            yield cluster
        finally:
            ray.shutdown()
            cluster.shutdown()


@pytest.fixture
def connection(cluster):
    """Connect to the shared cluster, so that the engine uses its caller's connection."""
    if not ray.is_initialized():
        ray.init(address=cluster.address, log_to_driver=False)


def read_guard_log(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def run_jobs(function, *payloads, finished=None, **options):
    jobs = [Job(f"job{i}", payload) for i, payload in enumerate(payloads)]
    engine = make_engine("ray", **options)
    return engine.run(f"mlscale_test_ray_works:{function}", jobs, finished or {})


def change_driver_context(monkeypatch, **changes):
    @contextlib.contextmanager
    def other_context(jobs):
        with create_driver_context([]) as context:
            yield dataclasses.replace(context, **changes)

    monkeypatch.setattr("mlscale.core.engine.ray.create_driver_context", other_context)


def acknowledge(events, folder):
    """Return all events, and confirm each record of the first job with a file in `folder`."""
    seen = []
    for event in events:
        seen.append(event)
        if isinstance(event, JobRecorded) and event.job.key == "job0":
            (folder / str(event.record["i"])).touch()
    return seen


def get_record_indices(events, key="job0"):
    return [e.record["i"] for e in events if isinstance(e, JobRecorded) and e.job.key == key]


def get_event_types(events, key="job0"):
    return [type(e) for e in events if e.job.key == key]


def is_running(pid):
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
    return stat.rpartition(")")[2].split()[0] not in "ZX"


def wait_until(condition, limit_s=300.0):
    deadline_s = time.monotonic() + limit_s
    while not condition():
        assert time.monotonic() < deadline_s, "timed out waiting for the condition"
        time.sleep(0.05)


@pytest.mark.usefixtures("connection")
class TestSharedCluster:
    def test_ray_engine_delivers_records_once_and_in_order(self):
        events = list(
            run_jobs("count", *({"num": n} for n in (200, 0, 3)), finished={"job2": [{}]})
        )
        assert get_record_indices(events) == list(range(200))
        assert get_event_types(events) == [JobRecorded] * 200 + [JobFinished]
        assert get_event_types(events, "job1") == [JobFinished]
        assert get_record_indices(events, "job2") == [1, 2]

    def test_ray_engine_reports_user_errors_and_unexpected_errors(self):
        events = list(run_jobs("mixed", {"what": "user"}, {"what": "bug"}, threads_per_worker=2))
        assert (
            get_event_types(events)
            == get_event_types(events, "job1")
            == [JobProgressed, JobRecorded, JobFailed]
        )
        assert {e.record["omp"] for e in events if isinstance(e, JobRecorded)} == {"2"}
        user, bug = sorted((e for e in events if isinstance(e, JobFailed)), key=lambda e: e.job.key)
        assert type(user.error) is UserError
        assert (user.error.message, user.error.hint) == ("bad input", "give good input")
        assert user.traceback == ""
        assert bug.error.message == "ValueError: a bug"
        assert "in mixed" in bug.traceback

    def test_ray_engine_resumes_job_after_worker_death(self, tmp_path):
        payload = {"num": 4, "lives": 2, "received": str(tmp_path)}
        events = acknowledge(run_jobs("count", payload, {"num": 2}), tmp_path)
        assert get_event_types(events) == [
            JobRecorded,
            WorkerLost,
            JobRecorded,
            WorkerLost,
            JobRecorded,
            JobRecorded,
            JobFinished,
        ]
        assert get_record_indices(events) == [0, 1, 2, 3]
        lost = [e for e in events if isinstance(e, WorkerLost)]
        assert [(e.attempt, e.reason) for e in lost] == [
            (1, "was lost: WorkerCrashedError"),
            (2, "was lost: WorkerCrashedError"),
        ]
        assert get_record_indices(events, "job1") == [0, 1]

    @pytest.mark.nightly
    def test_ray_engine_fails_job_after_max_attempts(self, tmp_path):
        payload = {"num": 9, "lives": 9, "received": str(tmp_path)}
        events = acknowledge(run_jobs("count", payload, {"num": 1}, max_attempts=2), tmp_path)
        assert get_event_types(events) == [JobRecorded, WorkerLost, JobRecorded, JobFailed]
        (failed,) = (e for e in events if isinstance(e, JobFailed))
        assert type(failed.error) is WorkFailed
        assert "worker died 2 times" in failed.error.message
        assert get_event_types(events, "job1") == [JobRecorded, JobFinished]

    def test_engine_kills_silent_jobs_and_frees_their_cores(self, tmp_path):
        payloads = [{"where": where, "pids": str(tmp_path)} for where in ("sleep", "c") * 2]
        events = list(
            run_jobs("hang", *payloads, heartbeat_timeout_s=HEARTBEAT_TIMEOUT_S, num_workers=2)
        )
        for key in ("job0", "job1", "job2", "job3"):
            assert get_event_types(events, key) == [JobRecorded, JobFailed]
        assert {e.error.message for e in events if isinstance(e, JobFailed)} == {
            "the job sent no heartbeat for 3 s"
        }
        wait_until(lambda: not any(is_running(int(file.name)) for file in tmp_path.glob("*")))

    @pytest.mark.parametrize("where", [nightly("sleep"), "c"])
    def test_closing_ray_event_stream_kills_all_jobs(self, where, tmp_path):
        payload = {"where": where, "pids": str(tmp_path)}
        events = run_jobs("hang", payload, payload, payload)
        next(events)
        next(events)
        pids = [int(file.name) for file in tmp_path.glob("*")]
        assert len(pids) == 2
        events.close()
        wait_until(lambda: not any(map(is_running, pids)))
        assert len(list(tmp_path.glob("*"))) == 2  # the third never started

    @pytest.mark.nightly
    def test_pending_ray_job_does_not_hit_heartbeat_timeout(self):
        payloads = {"seconds": HEARTBEAT_TIMEOUT_S + 1}, {"seconds": 0}
        events = list(
            run_jobs(
                "beat", *payloads, threads_per_worker=2, heartbeat_timeout_s=HEARTBEAT_TIMEOUT_S
            )
        )
        assert (
            get_event_types(events) == get_event_types(events, "job1") == [JobRecorded, JobFinished]
        )

    def test_ray_engine_fails_job_with_unimportable_work_function(self):
        (event,) = run_jobs("nothing", {})
        assert event.error.message.startswith("AttributeError: module 'mlscale_test_ray_works'")

    def test_worker_uses_driver_directory_and_import_path(self, tmp_path, monkeypatch):
        (tmp_path / "lib").mkdir()
        (tmp_path / "lib" / "driver_only_works.py").write_text(WORK_MODULE_SOURCE)
        (tmp_path / "data.txt").write_text("from the driver")
        monkeypatch.syspath_prepend(tmp_path / "lib")
        monkeypatch.chdir(tmp_path)
        jobs = [Job("job0", {"file": "data.txt", "folder": "out/job0"})]
        recorded, _ = make_engine("ray").run("driver_only_works:read_file", jobs, {})
        assert recorded.record == {"text": "from the driver"}
        assert not list(tmp_path.glob(".shared-*"))

    @pytest.mark.parametrize(
        ("changes", "message"),
        [
            ({"installation": {"the mlscale version": "0.0"}}, "the mlscale version is"),
            ({"token_file": "/missing/run/.shared-0"}, "does not share /missing/run"),
            ({"cwd": "/missing"}, f"on {socket.gethostname()}, where the working directory"),
        ],
    )
    def test_ray_job_fails_if_worker_setup_differs_from_driver(self, changes, message, monkeypatch):
        change_driver_context(monkeypatch, **changes)
        # The file exists in the cluster's working directory.
        (failed,) = run_jobs("read_file", {"file": "pyproject.toml", "folder": "out"})
        assert message in failed.error.message

    def test_ray_job_fails_if_worker_input_differs_from_driver(self, tmp_path):
        file = tmp_path / "data.txt"
        file.write_text("on the driver")
        with record_inputs():
            track_input(file)
            file.write_text("on the worker's machine")
            (failed,) = run_jobs("read_file", {"file": str(file)})
        assert isinstance(failed.error, UserError)
        assert "data.txt" in failed.error.message
        assert socket.gethostname() in failed.error.message

    def test_ray_engine_times_out_if_no_job_starts(self, monkeypatch):
        monkeypatch.setattr("mlscale.core.engine.ray._MIN_START_TIMEOUT_S", 0.0)
        monkeypatch.setattr("mlscale.core.engine.ray.list_node_resources", lambda _: [])
        with pytest.raises(WorkFailed, match="started no job within"):
            list(run_jobs("count", {"num": 1}, threads_per_worker=99, heartbeat_timeout_s=0.2))

    def test_ray_engine_rejects_request_that_no_node_satisfies(self):
        assert make_engine("ray", device="auto").device == "cpu"
        with pytest.raises(UserError, match="no node of the Ray cluster has a GPU"):
            make_engine("ray", device="cuda")
        with pytest.raises(UserError, match="each job needs 99 CPU"):
            list(run_jobs("count", {"num": 1}, threads_per_worker=99))

    @pytest.mark.nightly
    def test_ray_jobs_reserve_gpus_of_worker_node(self, cluster, tmp_path, monkeypatch):
        with monkeypatch.context() as patch:  # The driver has no GPU.
            for name, value in strict_device.make_env("cuda:2").items():
                patch.setenv(name, value)
            patch.setenv("CUDA_VISIBLE_DEVICES", "0,1")  # Ray refuses GPUs that are hidden.
            node = cluster.add_node(num_cpus=4, num_gpus=2)
        running, most_running = {}, 0
        try:
            for event in run_jobs("use_gpu", *[{"file": str(tmp_path / "go")}] * 3, device="auto"):
                assert not isinstance(event, JobFailed | WorkerLost), event
                if isinstance(event, JobRecorded) and "gpu" in event.record:
                    assert event.record["device"] == "cuda:0"
                    running[event.job.key] = event.record["gpu"]
                    most_running = max(most_running, len(running))
                    if len(running) == 2 and not (tmp_path / "go").exists():
                        assert set(running.values()) == {"0", "1"}
                        (tmp_path / "go").touch()
                elif isinstance(event, JobRecorded) and event.record.get("end"):
                    del running[event.job.key]
        finally:
            cluster.remove_node(node, allow_graceful=False)
        assert most_running == 2

    def test_ray_job_returns_files_before_its_record(self):
        received, recorded, _ = run_jobs("save_model", {"mb": 20})
        assert received.files == JobFiles({"weights": bytes(range(256)) * (20 << 12)}, "models/a")
        assert recorded.record == {"i": 0}

    def test_ray_job_works_on_copy_of_unshared_workspace(self, tmp_path, monkeypatch):
        for name, text in {"text/input": "input, ", "job/earlier": "earlier output"}.items():
            (tmp_path / name).parent.mkdir()
            (tmp_path / name).write_text(text)
        change_driver_context(monkeypatch, token_file="/missing/run/.shared-0")
        job = Job(
            "job0",
            {"folder": str(tmp_path / "job"), "input": str(tmp_path / "text/input")},
            JobWorkspace(
                run_dir=tmp_path, output="job", inputs=("text",), scratch=("checkpoints",)
            ),
        )
        engine = make_engine("ray", max_attempts=1)
        received, recorded, _ = engine.run("mlscale_test_ray_works:extend_output", [job], {})
        expected = f"input, earlier output in {tmp_path / 'job'}".encode()
        assert received.files == JobFiles({"output.json": expected}, "job")
        assert not Path(recorded.record["folder"]).is_relative_to(tmp_path)

    def test_loader_workers_exit_with_ray_job(self):
        recorded, _ = run_jobs("block_in_loader", {"end": "return"})
        wait_until(lambda: not is_running(recorded.record["child"]), limit_s=60)

    def test_engine_retries_job_after_node_failure(self, cluster, tmp_path):
        ray.shutdown()  # the engine connects by address
        (doomed,) = cluster.worker_nodes
        payload = {"file": str(tmp_path / "go")}
        events = run_jobs("wait_for_file", payload, address=cluster.address)
        seen = [next(events)]
        cluster.remove_node(doomed, allow_graceful=False)
        cluster.add_node(num_cpus=2)
        for event in events:
            seen.append(event)
            (tmp_path / "go").touch()
        assert get_event_types(seen) == [JobRecorded, WorkerLost, JobRecorded, JobFinished]
        assert seen[2].record == {"end": True}


@pytest.mark.parametrize("address", ["127.0.0.1:1", "ray://localhost:1", "auto"])
def test_ray_engine_rejects_address_without_cluster(monkeypatch, tmp_path, address):
    # "auto" must not find an instance that another test or the user is running.
    monkeypatch.setattr(ray._private.services, "find_gcs_addresses", functools.cache(set))
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    monkeypatch.setenv("RAY_ADDRESS", address)
    with pytest.raises(UserError, match=f"no Ray cluster found at {address}"):
        next(run_jobs("count", {"num": 1}))


DRIVER_SCRIPT = """
import json, os, signal, sys
from pathlib import Path

import ray
import psutil  # Ray ships it
from ray._private.accelerators import TPUAcceleratorManager
from ray._private.runtime_env import uv_runtime_env_hook

from mlscale.core.engine.jobs import Job
from mlscale.core.engine.factory import make_engine

# Pretend to be on a TPU host and under `uv run`, where Ray has more reasons to use the network.
TPUAcceleratorManager.get_current_node_num_accelerators = staticmethod(lambda: 4)
uv_runtime_env_hook._get_uv_run_cmdline = lambda: ["uv", "run", "mlscale"]
uv_runtime_env_hook.hook = lambda runtime_env: sys.exit("workers would be started by uv")


def get_settings():
    return {
        **os.environ,
        "on_sigterm": signal.getsignal(signal.SIGTERM),
        "multi_node": ray._private.ray_constants.ENABLE_RAY_CLUSTER,
        "start_api_server": id(ray._private.node.Node.start_api_server),
        "auth_mode": int(ray._raylet.get_authentication_mode()),
        "has_token": ray._raylet.AuthenticationTokenLoader.instance().has_token(True),
    }


def describe_processes():
    for process in [psutil.Process(), *psutil.Process().children(recursive=True)]:
        try:
            hosts = [c.laddr.ip for c in process.net_connections() if c.status == "LISTEN"]
            is_python = os.path.samefile(process.exe(), sys.executable)
            yield {"pid": process.pid, "is_python": is_python, "hosts": hosts}
        except (psutil.NoSuchProcess, FileNotFoundError):
            pass


function, payload, folder = sys.argv[1], json.loads(sys.argv[2]), Path(sys.argv[3])
before, report = get_settings(), {}
engine = make_engine("ray", num_workers=1)
for event in engine.run(f"mlscale_test_ray_works:{function}", [Job("a", payload)], {}):
    print(type(event).__name__, flush=True)
    if hasattr(event, "record") and "i" in event.record:
        (folder / str(event.record["i"])).touch()
    elif hasattr(event, "record"):
        report = {"worker": event.record, "processes": list(describe_processes())}
report["changed"] = sorted(name for name, _ in before.items() ^ get_settings().items())
(folder / "report.json").write_text(json.dumps(report))
"""


@contextlib.contextmanager
def start_driver(function, payload, folder):
    """Run a job from a new process, which starts its own Ray instance and reports to `folder`."""
    command = [sys.executable, "-c", DRIVER_SCRIPT, function, json.dumps(payload), str(folder)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    process = subprocess.Popen(command, start_new_session=True, **pipes)
    try:
        yield process
    finally:
        # Ray's agents would otherwise outlive a killed caller for a while.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, SIGKILL)
        process.communicate()


def test_local_ray_instance_uses_only_loopback(guard_log, monkeypatch, tmp_path):
    home = tmp_path / "home"
    home.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("RAY_ADDRESS", "local")
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "1")
    for name in ("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "PYTHONBREAKPOINT"):
        monkeypatch.delenv(name)
    with start_driver("inspect_worker", {"probe": GUARD_PROBE}, tmp_path) as process:
        output, errors = process.communicate(timeout=300)
    assert output.split() == [JobRecorded.__name__, JobFinished.__name__], errors
    report = json.loads((tmp_path / "report.json").read_text())
    events = read_guard_log(guard_log)

    # The guard ran in every Python process and blocked only the worker's probe.
    guarded = {e["pid"]: " ".join(e["argv"]) for e in events if e["event"] == "start"}
    assert {p["pid"] for p in report["processes"] if p["is_python"]} <= set(guarded)
    (blocked,) = (e for e in events if e["event"] != "start")
    assert blocked["target"] == GUARD_PROBE
    assert "default_worker.py" in guarded[blocked["pid"]]
    assert any("dashboard/agent.py" in command for command in guarded.values())
    assert not any("dashboard/dashboard.py" in command for command in guarded.values())

    hosts = [ipaddress.ip_address(host) for p in report["processes"] for host in p["hosts"]]
    assert hosts
    assert all((getattr(host, "ipv4_mapped", None) or host).is_loopback for host in hosts), hosts
    assert report["worker"] == {"home": str(home), "auth_mode": "token"}
    assert not list(home.iterdir())
    assert not report["changed"]


@pytest.mark.parametrize(
    ("event", "args"),
    [
        ("socket.connect", (None, (GUARD_PROBE, 80))),
        ("socket.sendto", (None, (GUARD_PROBE, 53))),
        ("socket.getaddrinfo", (GUARD_PROBE, 80, 0, 0, 0)),
    ],
)
def test_network_guard_blocks_calls_in_test_process(event, args):
    with pytest.raises(PermissionError, match="network guard"):
        sys.audit(event, *args)


@pytest.mark.nightly
def test_ray_engine_writes_nothing_to_stdout(tmp_path):
    with start_driver(
        "count", {"num": 3, "lives": 1, "received": str(tmp_path)}, tmp_path
    ) as process:
        output, errors = process.communicate(timeout=300)
    assert output.split() == [
        cls.__name__ for cls in (JobRecorded, WorkerLost, JobRecorded, JobRecorded, JobFinished)
    ]
    assert "Traceback" not in errors


@needs_posix("signals")
@pytest.mark.nightly
@pytest.mark.parametrize("how", [SIGKILL, signal.SIGINT])
def test_ray_jobs_exit_when_driver_is_killed(tmp_path, how):
    pids = tmp_path / "pids"
    pids.mkdir()
    with start_driver("hang", {"where": "c", "pids": str(pids)}, tmp_path) as process:
        wait_until(lambda: list(pids.glob("*")))
        (pid,) = (int(file.name) for file in pids.glob("*"))
        assert is_running(pid)
        os.kill(process.pid, how)
        wait_until(lambda: not is_running(pid))
