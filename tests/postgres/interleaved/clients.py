"""A session that exists twice: in a cell, and in PostgreSQL alone."""

import re
import select
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from typing import NamedTuple

import psycopg
from psycopg import pq

from tests.postgres.plain import Environment
from tests.waiting import until

PATIENCE_S = 90
_OPTIONS = {"PGHOST": "host", "PGPORT": "port", "PGUSER": "user", "PGDATABASE": "dbname", "PGPASSWORD": "password"}
_BY_KEY = re.compile(r"((?:SELECT|UPDATE|DELETE) (?:[^'$]|'[^']*')* WHERE (?:id|k) = )(\d+|'\w*')((?: [^$]*)?)")
Values = Sequence[bytes | None]


class Difference(AssertionError):
    """The cell has given an answer that is neither PostgreSQL's nor a permitted error."""


class Answer(NamedTuple):
    status: str
    """That of the transaction. It is UNKNOWN if the session has ended."""
    error: str
    results: list[object]

    def check_valid(self) -> None:
        assert not self.error.startswith("42"), f"the history itself is wrong: {self.error}"


class Client:
    """One connection, which does not block while its statement waits."""

    def __init__(self, environment: Environment, **options: str) -> None:
        given = {option: environment[name] for name, option in _OPTIONS.items() if name in environment}
        self.connection = psycopg.connect(**given | options, autocommit=True, connect_timeout=PATIENCE_S)
        self._pq, self._error = self.connection.pgconn, ""
        self._results: list[object] = []
        self._names: dict[str, bytes] = {}
        self._name_count = 0
        self.message = ""
        """That of the last error."""
        self.connection.add_notice_handler(self._note)

    def _note(self, notice: psycopg.errors.Diagnostic) -> None:
        if notice.severity_nonlocalized == "FATAL":
            self._error = notice.sqlstate

    @property
    def status(self) -> str:
        return pq.TransactionStatus(self._pq.transaction_status).name

    def send(self, text: str, protocol: str = "simple", values: Values = ()) -> None:
        with suppress(psycopg.OperationalError):  # `receive` reports that the session has ended.
            if protocol == "simple":
                self._pq.send_query(text.encode())
            elif protocol == "pipeline":
                self._pq.enter_pipeline_mode()
                for statement in text.split("; "):
                    self._pq.send_query_params(*_with_parameters(statement, values))
                self._pq.pipeline_sync()
            elif protocol == "named":
                self._pq.send_query_prepared(self._name_of(text), values)
            else:
                self._pq.send_query_params(*_with_parameters(text, values), result_format=int(protocol == "binary"))
            while self._pq.flush():
                select.select([], [self._pq.socket], [])

    def _name_of(self, text: str) -> bytes:
        """Prepare a statement unless that has been tried. Its execution shows whether it has failed."""
        if text not in self._names:
            self._name_count += 1
            self._names[text] = b"s%d" % self._name_count
            self._pq.prepare(self._names[text], text.encode())
        return self._names[text]

    def is_readable(self, seconds: float) -> bool:
        return bool(select.select([self._pq.socket], [], [], seconds)[0])

    def has_answer(self, seconds: float = 0) -> bool:
        """Return whether the whole answer has arrived. The first results of a query may come before it waits."""
        with suppress(psycopg.OperationalError):
            while True:
                while self._pq.is_busy():
                    if not self.is_readable(seconds):
                        return False
                    self._pq.consume_input()
                if (result := self._pq.get_result()) is not None:
                    self._take(result)
                elif not self._pq.pipeline_status or self.status == "UNKNOWN":
                    break
        return True

    def fatal(self) -> str:
        """Return the error with which the server has ended an idle session, if it has."""
        with suppress(psycopg.OperationalError):
            while self.is_readable(0):
                self._pq.consume_input()
                self._pq.is_busy()
        return self._error or "no error" * (self.status == "UNKNOWN")

    def _take(self, result: pq.abc.PGresult) -> None:
        if result.status == pq.ExecStatus.PIPELINE_SYNC:
            self._pq.exit_pipeline_mode()
        elif result.status == pq.ExecStatus.COPY_IN:
            self._pq.put_copy_data(b"copied\n")
            self._pq.put_copy_end()
        else:
            self._error = self._error or (result.error_field(pq.DiagnosticField.SQLSTATE) or b"").decode()
            self.message = (result.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or b"").decode() or self.message
            rows = [[result.get_value(row, at) for at in range(result.nfields)] for row in range(result.ntuples)]
            self._results.append(rows or result.command_status)

    def receive(self) -> Answer:
        if not self.has_answer(PATIENCE_S):
            self.connection.cancel_safe()
            return Answer("WAITING", "", [])
        error, results, self._error, self._results = self._error, self._results, "", []
        return Answer(self.status, error, [] if error else results)

    def ask(self, text: str, protocol: str = "simple", values: Values = ()) -> Answer:
        self.send(text, protocol, values)
        if (answer := self.receive()).error in ("0A000", "26000"):  # A driver would prepare it again.
            self._names.pop(text, None)
        if values:  # Their rows need not be in PostgreSQL's order.
            for rows in (one for one in answer.results if isinstance(one, list)):
                rows.sort(key=repr)
        return answer

    def idle_after(self, text: str) -> Answer:
        """Return the error with which the server ends the session, during the statement or after it."""
        if (answer := self.ask(text)).status == "UNKNOWN":
            return answer
        self.is_readable(PATIENCE_S)
        last = self.ask("SELECT")
        return last._replace(error=answer.error or last.error)

    def cancel(self, after_s: float = 0.2) -> Answer:
        """A cancellation that arrives before its statement has no effect."""
        for attempt in range(5 * PATIENCE_S):
            if self.has_answer(0.2 if attempt else after_s):
                break
            self.connection.cancel_safe()
        return self.receive()


def _with_parameters(text: str, values: Values) -> tuple[bytes, Values]:
    """Pass the key of a row as a parameter, so that the replicas keep the statement's plan."""
    if not values and (found := _BY_KEY.fullmatch(text)):
        text, values = f"{found[1]}$1{found[3]}", [found[2].strip("'").encode()]
    return text.encode(), values


class Twin:
    """The two connections of a session, and what its open transaction has done."""

    def __init__(self, name: str, cell: Client, alone: Client, log: Callable[[str], None]) -> None:
        self.name, self.cell, self.alone, self._log = name, cell, alone, log
        self.marks: set[str] = set()

    def close(self) -> None:
        self.cell.connection.close()
        self.alone.connection.close()

    def compare(self, text: str, given: Answer, expected: Answer) -> Answer:
        self._log(f"{self.name}: {text[:300]} -> {given.error or str(given.results)[:200]}")
        if given != expected or given.status == "WAITING":
            raise Difference(f"{self.name}: {text[:300]}\n  the cell:   {given}\n  PostgreSQL: {expected}")
        return given

    def run(self, text: str, protocol: str = "simple", permitted: Container[str] = (), values: Values = ()) -> Answer:
        """After a permitted error, both transactions are rolled back."""
        given = self.cell.ask(text, protocol, values)
        if given.error not in permitted:
            shown = text if protocol == "simple" else f"{text} ({protocol}) {values or ''}"
            return self.compare(shown, given, self.alone.ask(text, protocol, values))
        self._log(f"{self.name}: {text[:300]} -> {given.error}, as permitted")
        self.cell.ask("ROLLBACK")
        self.alone.ask("ROLLBACK")
        return given

    def compare_notifications(self) -> None:
        """Outside a transaction, all that have committed precede the end of the next query."""
        self.must("SELECT")
        heard = ([one.extra for one in iter(side.connection.pgconn.notifies, None)] for side in (self.cell, self.alone))
        self.compare("notifications", *(Answer("IDLE", "", payloads) for payloads in heard))

    def must(self, text: str) -> Answer:
        answer = self.run(text)
        assert not answer.error, f"the history itself is wrong: {text} gives {answer.error}"
        return answer

    def cancel(self, text: str, protocol: str = "simple", observer: Twin | None = None) -> None:
        """Send a statement and cancel it. With an `observer`, wait until that session sees it waiting for a lock."""
        self.cell.send(text, protocol)
        if observer:
            query = f"SELECT wait_event_type FROM pg_stat_activity WHERE pid = {self.cell.connection.info.backend_pid}"
            until(lambda: self.cell.has_answer() or observer.cell.ask(query).results == [[[b"Lock"]]], f"{text} waits")
        answers = [self.cell.cancel(), self.alone.send(text, protocol) or self.alone.cancel()]
        self.compare(f"{text} ({protocol}, canceled)", *answers)

    def check_waiting(self) -> None:
        if self.cell.has_answer():
            raise Difference(f"{self.name} has not waited: {self.cell.receive()}")

    def resume(self, text: str, protocol: str) -> None:
        """Run in PostgreSQL what has waited in the cell."""
        self.compare(f"{text} (after its wait)", self.cell.receive(), self.alone.ask(text, protocol)).check_valid()
