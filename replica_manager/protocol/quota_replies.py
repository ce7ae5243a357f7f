"""Reads the reply of a record store to `spare service quota`. No I/O."""

from exec_wrapper.protocol.operator_requests import decode_usage
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.requests import Outcome


def quota_result(outcome: Outcome, reply: bytes) -> dict[str, int]:
    """Return `used_bytes` and `quota_bytes`.

    Raises:
        RequestRefused: there is no reply, or it is from a service without a quota.
    """
    if outcome is not Outcome.ANSWERED:
        message = f"the request for the quota got no reply; its outcome is {outcome.name.lower()}"
        raise RequestRefused("failed", message, "see `spare status`, and run the command again")
    if (usage := decode_usage(bytes(reply))) is None:
        hint = "only NFS and other services on the record store have one"
        raise RequestRefused("no_effect", "this cell's service has no quota", hint)
    return {"used_bytes": usage[0], "quota_bytes": usage[1]}
