"""Adds the dead jobs to the operator's requests about the outbox, in which they are failed items of the kind "job"."""

import json
from typing import Dict, Sequence

from exec_wrapper.adapters.outside.outbox import SHOWN_MAX
from exec_wrapper.adapters.workers.queues import DeadJob, DeadList
from exec_wrapper.adapters.workers.workers import INTERRUPTED
from exec_wrapper.protocol import http_messages as http

HELD = http.error_reply(503, "busy", "A request is waiting for an outside call. Nothing was changed; try again.")


def operate(
    dead_lists: Sequence[DeadList], action: str, ids: Sequence[str], reply: http.HttpReply, may_change: bool
) -> http.HttpReply:
    """List, retry or delete dead jobs, and add them to the `reply` of `Outbox.operate` for the same arguments.

    Without `may_change`, a request that would change a job gets `HELD`.
    """
    result = json.loads(b"".join(reply.body or ()))
    known = {one: dead_list for dead_list in dead_lists for one in dead_list.ids()}
    wanted = set(ids or (["all"] if action == "list" else []))
    selected = [known[one].find(one) for one in known if wanted & {"all", "failed", one}]
    jobs = sorted(filter(None, selected), key=lambda job: job.died_us)
    result["unknown"] = sorted(set(result["unknown"]) - set(known))
    if action == "list":
        result["failed"] += len(known)
        result["items"] = [*map(_item, jobs), *result["items"]][:SHOWN_MAX]
    elif jobs and not may_change:
        return HELD
    else:
        # An operator who retries all failed mail must not repeat a payment along the way.
        jobs = [job for job in jobs if action == "delete" or job.error != INTERRUPTED or job.id in wanted]
        result["changed"] += [job.id for job in jobs]
        for job in jobs:
            (known[job.id].retry if action == "retry" else known[job.id].delete)(job)
    return reply._replace(body=[json.dumps(result).encode()])


def _item(job: DeadJob) -> Dict[str, object]:
    names = {"id": job.id, "kind": "job", "state": "failed", "worker": job.worker, "name": job.title}
    return {**names, "created_us": job.died_us, "attempts": job.attempts, "error": job.error, "size": job.size}
