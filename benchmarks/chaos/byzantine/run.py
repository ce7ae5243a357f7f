"""Starts a cell whose servers lie on command, injects the faults in turn, and reads the writes through the cell."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.chaos.byzantine.cell import BYSTANDER, LyingCell, cell_text
from benchmarks.chaos.byzantine.faults import FAULTS, POWER_CUT, Scene, faults_of
from benchmarks.chaos.byzantine.verdict import Step, fault_lines, report_of
from benchmarks.chaos.event_tail import EventTail
from benchmarks.chaos.key_value_load import JOURNAL, KeyValueLoad, KeyValueSettings, tokens_in
from benchmarks.chaos.runner import Run, reported, require_passed
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.load.thread import LoadThread, Phases
from benchmarks.harness.report import Report
from benchmarks.harness.run_directory import alone_in, replace_cell
from benchmarks.linearizability.model import Operation
from exec_wrapper.examples.key_value_commands import SCAN_ENTRIES_MAX, decode_reply, encode_echo, encode_scan
from replica_manager.admin.operations import take_checkpoint
from replica_manager.byzantine.client_messages import READ_BYTES_MAX
from replica_manager.client.voting_client import VotingClient
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.cell import ignore, wait_until
from replica_manager.protocol.modes import PASSIVE_SERVER_MODES, TPM_MODES
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.status import Status

CLIENTS, PAUSE_S = 8, 0.03
REPLIES_UNDER_FAULT = 200
"""A fault lasts until its evidence is complete, and the clients have received this many further replies."""
LIMIT_S = 90.0
"""The time limit of each wait. A correct cell needs a few seconds."""
ACCUSATIONS = ("server_misbehaved", "server_equivocated", "state_part_damaged")


@dataclass(frozen=True, slots=True)
class ByzantineChaosSettings:
    """The settings of one run."""

    mode: str
    directory: Path
    faults: Sequence[str] = tuple(FAULTS)
    seed: int = 1


def run_byzantine_chaos(settings: ByzantineChaosSettings, report: Report) -> dict[str, Any]:
    """Inject the faults; write and return the report.

    Raises:
        ChaosFailed: the cell failed a check, or a fault did not take effect.
        DirectoryInUse: another run is using this directory.
        ControlError: the cell cannot be started; nothing is left behind.
    """
    with alone_in(settings.directory):
        document = reported(settings.directory, lambda: _run(settings, report), fault_lines)
    require_passed(settings.directory, document)
    return document


def _run(settings: ByzantineChaosSettings, report: Report) -> dict[str, Any]:
    count = 3 if settings.mode in TPM_MODES else 4
    text = cell_text(settings.mode, settings.directory, has_disks=POWER_CUT in settings.faults, servers=count)
    report(f"starting {count} servers with mode = {settings.mode}")
    with LyingCell(replace_cell(settings.directory, text, report)).running(ignore) as cell:
        return _Run(settings, cell, report).execute()


class _Bystander:
    """A second client with its own key. It keeps a censoring leader busy, and reads the store at the end."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self.thread = LoadThread(self._work)

    async def _work(self, phases: Phases) -> None:
        async with VotingClient.of(self._config, BYSTANDER) as self._client:
            while not phases.stopping.is_set():
                sent = (b"%d" % time.monotonic_ns()).ljust(READ_BYTES_MAX)  # too large for an unordered read
                outcome, reply = await self._client.request(encode_echo(sent))
                if outcome is Outcome.ANSWERED and decode_reply(reply).fields != [sent]:
                    raise LoadFailed(f"the second client got the wrong reply {reply!r}")
                await asyncio.sleep(4 * PAUSE_S)
            phases.is_quiet.set()
            await phases.ending.wait()

    async def read_tokens(self) -> Counter[str]:
        """Return how often the store holds each token."""
        tokens, start = Counter[str](), JOURNAL
        while True:
            outcome, reply = await self._client.request(encode_scan(start, SCAN_ENTRIES_MAX))
            if outcome is not Outcome.ANSWERED:
                raise LoadFailed(f"the store cannot be read: {outcome.name.lower()}")
            if not (fields := decode_reply(reply).fields):
                return tokens
            tokens.update(tokens_in(list(zip(fields[::2], fields[1::2], strict=True))))
            start = fields[-2] + b"\0"


class _Run(Run):
    """One run of the faults."""

    def __init__(self, settings: ByzantineChaosSettings, cell: LyingCell, report: Report) -> None:
        directory = settings.directory
        load = KeyValueSettings(cell.client_addresses, "", CLIENTS, PAUSE_S, settings.seed, directory / "history.jsonl")
        tail = EventTail(cell.paths, cell.servers, directory / "runner-events.jsonl")
        super().__init__(directory, KeyValueLoad(load), tail, len(cell.servers), report)
        self._settings = settings
        self._cell = cell
        self._bystander = _Bystander(cell.config)
        self._steps: list[Step] = []

    def _take_steps(self) -> None:
        self._bystander.thread.start()
        for name in self._settings.faults:
            self._place = name
            self._take_step(name)

    def _document(self, history: Sequence[Operation]) -> dict[str, Any]:
        settings = self._settings
        return report_of(self._steps, history, self._outcome) | {"mode": settings.mode, "seed": settings.seed}

    def _clean_up(self, timeout_s: float) -> None:
        """Stop the second client, and keep the members' logs."""
        self._bystander.thread.stop(timeout_s)
        for record in self._cell.records():
            (self._settings.directory / record.log_path.name).write_bytes(record.log_path.read_bytes())

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        def holds() -> object:
            self._load.require_running()
            self._bystander.thread.require_running()
            return condition()

        wait_until(holds, what, LIMIT_S)

    def _take_step(self, name: str) -> None:
        """Inject one fault under load, undo it, wait for the servers to catch up, and record how the cell reacted."""
        fault, tally = faults_of(self._settings.mode)[name], self._load.tally
        self._wait(self._is_calm, "all servers serve, in rebft with one of them passive")
        scene, failures = Scene(self._cell, self._tail, is_on_leader=fault.is_on_leader), tally.failures.copy()
        step = Step(name, "all" if name == POWER_CUT else f"s{scene.target}", time.monotonic_ns())
        self._steps.append(step)
        self._report(f"{name} ({step.target})")
        for evidence in fault.inject(scene):
            try:
                self._wait(lambda: all(evidence().values()), "the fault shows")  # noqa: B023
                goal = tally.replies + REPLIES_UNDER_FAULT
                self._wait(lambda: tally.replies >= goal, "the cell serves despite the fault")  # noqa: B023
            finally:
                step.evidence = dict(evidence())
        self._catch_up()
        step.ended_ns, step.failures = time.monotonic_ns(), tally.failures - failures
        step.has_changed_view = bool(scene.events("view_began"))
        step.has_switched = bool(scene.events("passive_set_changed", passive=[]))
        # Only a target that has lied may be accused. No domain's results may be contradicted in any case.
        accused = {f"s{event['server']}" for kind in ACCUSATIONS for event in scene.events(kind)}
        accused |= {str(event["name"]) for event in scene.events("link_shut_out")}
        step.wrongly_accused = sorted(accused - {step.target} if fault.is_lie else accused)
        step.wrongly_accused += sorted({str(event["domain"]) for event in scene.events("results_contradicted")})
        outvoted = {str(event["domain"]).partition(".")[0] for event in scene.events("read_outvoted")}
        step.wrongly_accused += sorted(outvoted - {step.target} if fault.is_lie else outvoted)

    def _statuses(self) -> list[Status]:
        """Return the servers' reports if all of them serve and none replaces its domain, and otherwise nothing."""
        if ended := [record.name for record in self._cell.records() if not record.is_alive]:
            raise LoadFailed(f"{ended[0]} exited unexpectedly; see its log in {self._settings.directory}")
        time.sleep(0.1)
        statuses = [self._cell.status_if_any(server) for server in self._cell.servers]
        return statuses if all(status.state == "serving" and not status.repair for status in statuses) else []

    def _is_calm(self) -> bool:
        """Return whether all servers serve and agree on the leader, and on a passive server if the mode has one."""
        statuses = self._statuses()
        is_agreed = len({(status.leader, tuple(status.passive)) for status in statuses}) == 1
        return is_agreed and bool(statuses[0].passive) == (self._settings.mode in PASSIVE_SERVER_MODES)

    def _catch_up(self) -> None:
        """Wait until every server has executed all that any server has delivered by now."""
        goal = max(self._cell.status_if_any(server).delivered or 0 for server in self._cell.servers)

        def has_caught_up() -> bool:
            return min((status.stable or 0 for status in self._statuses()), default=-1) >= goal

        self._wait(has_caught_up, "all servers catch up")

    def _inspect(self) -> None:
        """Count the writes, and compare the servers' states.

        The writes are read once, through the cell. If the states are equal, they are those of every server.
        """
        self._report("comparing the servers' states, and counting the writes")
        self._bystander.thread.become_quiet(LIMIT_S)
        tokens = self._bystander.thread.call(self._bystander.read_tokens())
        self._outcome.accounts = self._load.ledger.audit({"cell": tokens})
        self._outcome.state_digests = take_checkpoint(self._cell.config, LIMIT_S).digests
