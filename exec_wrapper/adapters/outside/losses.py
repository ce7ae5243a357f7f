"""Refuses the clients' writes once `f + 1` domains have reported a lost write, until the operator acknowledges that.

A domain's own knowledge must not affect a reply, since the others may not share it. So the managers order the reports
as requests, and the decision is in replicated records: `loss.DOMAIN` for each report, and `refusing`. It is voted on,
and survives with the state. It does not depend on the description, so all images decide alike during a roll-out.
All replicas of a kept server see its lost write in the same run, so that run writes `refusing` itself.
"""

import re
from collections.abc import Mapping

from exec_wrapper.adapters.outside.records import Records
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.operator_requests import ACKNOWLEDGE, REPORT, OperatorRequest
from exec_wrapper.protocol.wire import REFUSE, STRAY_CHANGES, WRITES_REFUSED, Notice

REFUSING = "refusing"
REFUSED = http.error_reply(
    503,
    "writes-refused",
    "The service has saved data outside a request, and SPARE could not keep it. Writes are refused until the operator "
    "runs `spare service acknowledge`. Nothing was changed.",
)
SAFE_METHODS = (b"GET ", b"HEAD ", b"OPTIONS ")
"""Any other request is not even executed, because the service may keep its write in memory and save it later."""
_DONE = http.HttpReply(204, b"No Content", [], [])
_REPORT = re.compile(r"([0-9]{1,3}) ([\w.-]{1,64})", re.ASCII)


def operate(records: Records, request: OperatorRequest) -> http.HttpReply:
    """Count a report, or forget all of them."""
    report = _REPORT.fullmatch(" ".join(request.arguments))
    if request.name == ACKNOWLEDGE:
        for key in [REFUSING, *records.select("loss.")]:
            records.delete(key)
    elif request.name != REPORT or report is None:
        return http.MALFORMED
    elif records.get(REFUSING) is None:
        records["loss." + report[2]] = b"1"
        if len(records.select("loss.")) >= int(report[1]):
            records[REFUSING] = b"1"
    return _DONE


class LossNotices:
    """Tells the manager that this domain's reports count, and whether writes are refused."""

    def __init__(self, stored: Mapping[str, bytes]) -> None:
        self._stored = stored
        self.repeat()

    def repeat(self) -> None:
        """Begin anew, for a manager that knows nothing."""
        self._unsent = [Notice(STRAY_CHANGES, REFUSE)]
        self._was_refusing = False

    def take(self) -> list[Notice]:
        """Return what has changed since the last call."""
        notices, self._unsent = self._unsent, []
        if self._was_refusing != (REFUSING in self._stored):
            self._was_refusing = not self._was_refusing
            notices.append(Notice(WRITES_REFUSED, "until the operator acknowledges" if self._was_refusing else ""))
        return notices
