"""The end of an elastic round: form a quorum, update the joining replicas, take the outer step."""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING, Any

import safetensors.torch

from mlscale.core.distributed.agreement import describe_launch, get_shared_settings
from mlscale.core.errors import WorkFailed
from mlscale.core.inputs import get_current_fingerprints
from mlscale.core.report.numbers import format_count
from mlscale.decentral.elastic.addresses import Endpoint
from mlscale.decentral.elastic.admission import admit_replicas, choose_source
from mlscale.decentral.elastic.blocking import ConnectionLostError
from mlscale.decentral.training.rounds import RoundWork

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from mlscale.core.runs.run import Run
    from mlscale.decentral.elastic.admission import ReplicaReport
    from mlscale.decentral.elastic.membership import Membership
    from mlscale.decentral.elastic.peers import PeerGroup
    from mlscale.decentral.elastic.replica import ElasticReplica
    from mlscale.decentral.training.setup import TrainingSetup

RETRY_INTERVAL_S = 0.25
PER_REPLICA_SETTINGS = ("address", "coordinator", "min_replicas")


class _NotReadyError(Exception):
    """The round cannot end yet. The message is the reason."""


class Synchronizer:
    """Ends this replica's rounds, retrying with the remaining members whenever one fails."""

    def __init__(
        self,
        setup: TrainingSetup,
        run: Run,
        replica: ElasticReplica,
        membership: Membership,
        peers: PeerGroup,
        check_interrupt: Callable[[], None],
    ) -> None:
        self._config, self._run, self._replica = setup.config, run, replica
        self._membership, self._peers, self._check_interrupt = membership, peers, check_interrupt
        settings = get_shared_settings(self._config, **dict.fromkeys(PER_REPLICA_SETTINGS))
        self._launch = describe_launch(run.study, settings, self._config.gpus)
        source = setup.task.source
        self._inputs = [[item.name, item.digest] for item in get_current_fingerprints()]
        self._inputs.append([f"{source.name} from {source.origin}", source.sha256])
        self._work, self._is_member = RoundWork(), False

    def end_round(self, work: RoundWork) -> bool:
        """Synchronize with the other replicas. Return whether all have the final state.

        Raises:
            UserError: This replica's versions, settings or inputs differ from those of the run.
            WorkFailed: The round could not be ended within the timeout.
        """
        self._work, timeout_s = work, self._config.silence_limit_s
        deadline_s, reason = time.monotonic() + timeout_s, ""
        while (remaining_s := deadline_s - time.monotonic()) > 0:
            try:
                return self._attempt(remaining_s)
            except _NotReadyError as error:
                is_cut_short = reason and time.monotonic() >= deadline_s
                if str(error) != reason and not is_cut_short:
                    reason = str(error)
                    self._run.reporter.note(f"waiting: {reason}")
            if self._replica.is_finished:
                return True
            self._check_interrupt()
            time.sleep(RETRY_INTERVAL_S)
        raise WorkFailed(f"training cannot continue after waiting {timeout_s:g} s: {reason}")

    def _attempt(self, timeout_s: float) -> bool:
        replica_id = self._membership.replica_id
        try:
            quorum = self._membership.join(dict(self._make_report()), timeout_s)
        except ConnectionLostError:
            raise _NotReadyError(
                f"no quorum from the coordinator at {self._config.coordinator}"
            ) from None
        members = admit_replicas(quorum.reports, replica_id)
        source = choose_source(members)
        current = [key for key in members if members[key]["digest"] == members[source]["digest"]]
        if not members[source]["is_finished"]:
            self._check_enough_replicas(members, is_starting=not members[source]["round"])
        elif len(current) == len(members):
            return True
        self._is_member = True
        work = {key: RoundWork(*members[key]["work"]) for key in current}
        try:
            self._connect(quorum.name, members)
            if len(current) < len(members):
                self._transfer_state(source, is_outdated=replica_id not in current)
            if not members[source]["is_finished"]:
                self._replica.state.commit(
                    {key: work.get(key, RoundWork()) for key in members}, replica_id
                )
        except ConnectionLostError:
            pass
        else:
            return False
        self._peers.disconnect()
        raise _NotReadyError("the exchange with another replica failed")

    def _make_report(self) -> ReplicaReport:
        return {
            "launch": self._launch,
            "inputs": self._inputs,
            "is_member": self._is_member,
            "min_replicas": self._config.min_replicas,
            "round": self._replica.state.progress.round,
            "digest": self._replica.state.compute_digest(),
            "is_finished": self._replica.is_finished,
            "work": list(self._work),
            "group": self._peers.name,
            "store": list(self._peers.store_endpoint),
        }

    def _check_enough_replicas(
        self, members: Mapping[str, ReplicaReport], *, is_starting: bool
    ) -> None:
        required, flag = (
            max(report["min_replicas"] for report in members.values()),
            "--min-replicas",
        )
        has_started = any(report["is_member"] for report in members.values())
        if is_starting and not has_started and self._config.gpus > required:
            required, flag = self._config.gpus, "--gpus"
        if len(members) < required:
            raise _NotReadyError(
                f"{format_count(len(members), 'replica')} present, but {flag} is {required}"
            )

    def _connect(self, name: str, members: Mapping[str, ReplicaReport]) -> None:
        """Build a new group, unless all members are still connected to the same one."""
        ids, peers = list(members), self._peers
        if ids != peers.members or {report["group"] for report in members.values()} != {peers.name}:
            rank = ids.index(self._membership.replica_id)
            peers.connect(name, ids, rank, Endpoint(*members[ids[0]]["store"]))

    def _transfer_state(self, source: str, *, is_outdated: bool) -> None:
        """Broadcast the source's state as safetensors and JSON, and load it if it is newer."""
        contents = [b"", b""]
        if source == self._membership.replica_id:
            tensors, values = self._replica.export_state()
            cpu_tensors = {name: tensor.cpu().clone() for name, tensor in tensors.items()}
            contents = [safetensors.torch.save(cpu_tensors), json.dumps(values).encode()]
        rank = list(self._peers.members).index(source)
        tensor_bytes, value_bytes = [self._peers.broadcast(content, rank) for content in contents]
        if is_outdated:
            received: dict[str, Any] = json.loads(value_bytes)
            self._replica.import_state(safetensors.torch.load(tensor_bytes), received)
            self._work = RoundWork()
            number = self._replica.state.progress.round
            self._run.note(f"received the state of round {number:,} from replica {source}")
