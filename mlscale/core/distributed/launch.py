"""Join the process group of a torchrun launch, and report a rank's failure as one clear error."""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from mlscale.core.distributed.agreement import check_launch_configs_match, describe_launch
from mlscale.core.distributed.monitor import MissingRankError, RankMonitor, is_transport_error
from mlscale.core.distributed.network import (
    GLOO_INTERFACE_ENV_VAR,
    choose_interface,
    get_source_address,
    use_loopback_interface,
)
from mlscale.core.distributed.session import (
    RANK_TIMEOUT_HINT,
    RankSession,
    ReportedRankFailure,
    ReportedUserError,
)
from mlscale.core.distributed.store import POST_FAILURE_STORE_TIMEOUT_S, StoreUnreachableError
from mlscale.core.errors import MlscaleError, UserError, WorkFailed, summarize_error
from mlscale.core.resources.out_of_memory import translate_out_of_memory
from mlscale.core.system.native_output import discard_native_stdout
from mlscale.core.system.threads import call_with_timeout
from mlscale.core.system.torchrun import AlreadyReportedError, TorchrunWorld

if TYPE_CHECKING:
    from torch._C._distributed_c10d import Store


STARTUP_REPORT_TIMEOUT_S = 30.0
"""How long a rank that failed before the rendezvous waits for rank 0 to report its error."""
LEAVE_TIMEOUT_S = 60.0
"""How long rank 0 keeps hosting the store for slower ranks after it has finished."""

MISSING_NCCL = "this build of torch has no NCCL, which exists only for Linux"

_join_started = threading.Event()


@contextlib.contextmanager
def join_world(
    world: TorchrunWorld,
    study: str,
    settings: Mapping[str, Any],
    *,
    choose_device: Callable[[], str],
    timeout_s: float,
) -> Iterator[RankSession]:
    """Check that all ranks agree, and initialize the default process group for the block.

    Args:
        world: This process's position in the launch.
        study: The command, e.g. "decentral.train".
        settings: The result of `get_shared_settings`.
        choose_device: Returns the device that this rank could use. Ranks use GPUs only if all can.
        timeout_s: Maximum time to wait for another rank or the store.

    Raises:
        UserError: The ranks differ or cannot connect, or one of them has raised a user error.
        WorkFailed: Another rank has failed, exited or timed out, or the store is unreachable.
        ToldElsewhereError: The same, and rank 0 prints it on this machine.
    """
    _join_started.set()
    session = RankSession(_connect(world, timeout_s), world, timeout_s)
    with _keep_store_open(session), _publish_failures(session):
        session.join()
        launch = describe_launch(study, settings, world.size)
        try:
            check_launch_configs_match(session.all_gather(launch), session.describe_ranks())
        except UserError as error:
            raise ReportedUserError(error.message, error.hint) from None
        device = choose_device()
        session.device = "cpu" if "cpu" in session.all_gather(device) else device
        _init_process_group(session)
        yield session
    # Not after a failure: the other ranks may have exited.
    with contextlib.suppress(TimeoutError):
        call_with_timeout(dist.destroy_process_group, timeout_s)


def get_backend(device: str) -> str:
    """Return the process group backend that supports tensors on a device and on the CPU.

    Raises:
        UserError: The device is a GPU, and torch has no NCCL.
    """
    if not device.startswith("cuda"):
        return "gloo"
    if not dist.is_nccl_available():
        raise UserError(
            f"cannot train in several processes on GPUs: {MISSING_NCCL}",
            "use --device cpu, or run on Linux (WSL 2 on Windows)",
        )
    return "cpu:gloo,cuda:nccl"


def get_device_id(device: str) -> torch.device | None:
    """Return the GPU to which a rank's NCCL groups are bound, or None for any other device.

    Without it, torch derives the GPU from the rank, which need not be the replica's.
    """
    parsed = torch.device(device)
    if parsed.type != "cuda":
        return None
    return torch.device("cuda", torch.cuda.current_device()) if parsed.index is None else parsed


def report_startup_failure(world: TorchrunWorld, error: MlscaleError) -> None:
    """Publish a startup error, so that the other ranks do not wait for the rendezvous timeout."""
    if _join_started.is_set():  # `join_world` has published the failure
        return
    with contextlib.suppress(OSError, MlscaleError, StoreUnreachableError):
        # Fail immediately if the store has shut down: torch would keep retrying.
        socket.create_connection(_get_store_address(), POST_FAILURE_STORE_TIMEOUT_S).close()
        timeout_s = STARTUP_REPORT_TIMEOUT_S
        session = RankSession(_connect(world, timeout_s), world, timeout_s)
        session.join()
        session.report_failure(_attribute_to_rank(session, error))


def explain_missing_rank(session: RankSession, error: MissingRankError) -> MlscaleError:
    """Publish that a rank is missing, and return the first failure that any rank has published."""
    world = session.world
    rank = error.rank
    if rank is None and world.size == 2 and not session.device.startswith("cuda"):
        rank = 1 - world.rank
    message = error.message if rank is None else error.describe(session.describe_rank(rank))
    return session.report_failure(ReportedRankFailure(message, error.hint))


def _get_store_address() -> tuple[str, int]:
    return os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])


def _rank_0_hosts_store() -> bool:
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"


def _connect(world: TorchrunWorld, timeout_s: float) -> Store:
    """Open a connection to the launch's store. Rank 0 hosts the store if torchrun does not."""
    host, port = _get_store_address()
    is_server = world.rank == 0 and _rank_0_hosts_store()

    def connect() -> Store:
        socket.getaddrinfo(host, port)  # torch would retry an unknown name until the timeout
        timeout = timedelta(seconds=timeout_s)
        return dist.TCPStore(  # type: ignore[attr-defined]
            host, port, None, is_server, timeout, wait_for_workers=False, multi_tenant=True
        )

    try:
        return call_with_timeout(connect, timeout_s)
    except (OSError, RuntimeError) as error:
        hint = "give each torchrun a --local-addr that the other machines can reach"
        if is_server:
            hint = "give torchrun a free port with --master-port or --rdzv-endpoint"
        raise UserError(
            f"cannot connect to the rendezvous store at {host}:{port}: {summarize_error(error)}",
            hint,
        ) from error


def _init_process_group(session: RankSession) -> None:
    """Initialize the default process group, on the interface that reaches the other ranks."""
    world = session.world
    if world.size > world.local_size:
        addresses = session.all_gather(get_source_address(_get_store_address()[0]))
        interface = os.environ.get(GLOO_INTERFACE_ENV_VAR) or choose_interface(
            addresses, world.rank
        )
        if interface:
            os.environ[GLOO_INTERFACE_ENV_VAR] = interface
    else:
        use_loopback_interface()
    # A separate connection, which gloo's blocking calls do not share with the session.
    store = dist.PrefixStore(f"{session.prefix}/group", _connect(world, session.timeout_s))  # type: ignore[attr-defined]
    initialize = functools.partial(
        dist.init_process_group,
        get_backend(session.device),
        store=store,
        rank=world.rank,
        world_size=world.size,
        timeout=timedelta(seconds=session.timeout_s),
        device_id=get_device_id(session.device),
    )
    try:
        with discard_native_stdout():
            call_with_timeout(initialize, session.timeout_s, session.raise_if_failed)
    except StoreUnreachableError:
        raise
    except (RuntimeError, TimeoutError) as error:
        if "nccl" in str(error).lower():
            raise WorkFailed(
                f"cannot connect to the other ranks over NCCL: {summarize_error(error)}",
                "set NCCL_DEBUG=INFO to see the cause",
            ) from error
        interface = os.environ.get(GLOO_INTERFACE_ENV_VAR)
        via = f"interface {interface}" if interface else "the address of its host name"
        raise WorkFailed(
            f"cannot connect to the other ranks via {via}: {summarize_error(error)}",
            f"on each machine, set {GLOO_INTERFACE_ENV_VAR} to the interface that reaches the "
            "others, "
            "and allow TCP connections between the machines on all ports",
        ) from error


@contextlib.contextmanager
def _keep_store_open(session: RankSession) -> Iterator[None]:
    """Keep a store that rank 0 hosts open until the other ranks have also left the block."""
    timeout_s = POST_FAILURE_STORE_TIMEOUT_S  # After a failure, other ranks may never leave.
    try:
        yield
        timeout_s = LEAVE_TIMEOUT_S
    finally:
        if _rank_0_hosts_store():
            session.leave(min(timeout_s, session.timeout_s))


@contextlib.contextmanager
def _publish_failures(session: RankSession) -> Iterator[None]:
    """Publish this rank's failure, and replace a follow-up error with its published cause."""
    world = session.world
    try:
        yield
    except StoreUnreachableError as error:
        host, port = _get_store_address()
        raise WorkFailed(
            f"lost the rendezvous store at {host}:{port}: {error}", RANK_TIMEOUT_HINT
        ) from None
    except KeyboardInterrupt:  # torchrun also sends SIGTERM when another rank has failed
        if cause := session.read_failure():
            raise cause from None
        raise
    except (ReportedRankFailure, ReportedUserError):
        raise
    except Exception as error:
        shares_terminal_with_rank_0 = 0 < world.rank == world.local_rank
        missing = to_missing_rank_error(world, error)
        if missing is not None:
            cause = explain_missing_rank(session, missing)
            if shares_terminal_with_rank_0 and missing.rank != 0:
                raise AlreadyReportedError(cause.message) from None
            raise cause from None
        attributed = _attribute_to_rank(session, error)
        is_first = session.report_failure(attributed) is attributed
        failure = error if isinstance(error, WorkFailed) else translate_out_of_memory(error)
        if shares_terminal_with_rank_0 and failure and not is_first:
            raise AlreadyReportedError(failure.message) from None  # e.g. a NaN loss on all ranks
        raise


def to_missing_rank_error(world: TorchrunWorld, error: BaseException) -> MissingRankError | None:
    """Convert a communication error to a `MissingRankError`. Return None for any other error."""
    if isinstance(error, MissingRankError):
        return error
    if isinstance(error, RuntimeError) and is_transport_error(error):
        return RankMonitor(world.rank, world.size).diagnose(error)
    return None


def _attribute_to_rank(session: RankSession, error: Exception) -> MlscaleError:
    name = session.describe_rank(session.world.rank)
    if isinstance(error, UserError):
        return ReportedUserError(f"{name}: {error.message}", error.hint)
    if isinstance(error, MlscaleError):
        return ReportedRankFailure(f"{name} failed: {error.message}", error.hint)
    return ReportedRankFailure(f"{name} failed: {summarize_error(error)}")
