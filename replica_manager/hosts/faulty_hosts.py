"""Keeps up to `f` hosts of a cell with `pbft` or `rebft` from blocking a deployment. Pure.

A faulty host can report whatever makes the planner refuse. If the other hosts confirm that the cell serves, and the
plan succeeds without that host, it is left out and stays untouched.
"""

import dataclasses
from collections.abc import Callable, Collection
from itertools import combinations

from replica_manager.hosts.errors import DeployError
from replica_manager.hosts.facts import HostFacts, Survey


def without_faulty_hosts(survey: Survey, try_plan: Callable[[Survey], object]) -> Survey:
    """Return the survey with the fewest hosts left out for which `try_plan` raises no `DeployError`.

    Raises:
        DeployError: the refusal with all hosts, if leaving out `f` of them does not help.
    """
    try:
        try_plan(survey)
    except DeployError as error:
        suspects = [survey.host_of(one) for one in survey.members if survey.may_be_left_out(one)]
        for count in range(1, survey.config.cell.f + 1):
            for names in combinations(suspects, count):
                if _succeeds(reduced := leaving_out(survey, names, str(error)), try_plan):
                    return reduced
        raise
    return survey


def leaving_out(survey: Survey, names: Collection[str], reason: str) -> Survey:
    """Return the survey as if these hosts could not be inspected."""
    hosts = {name: HostFacts(error=reason) if name in names else host for name, host in survey.hosts.items()}
    return dataclasses.replace(survey, hosts=hosts)


def _succeeds(survey: Survey, try_plan: Callable[[Survey], object]) -> bool:
    try:
        try_plan(survey)
    except DeployError:
        return False
    return survey.tolerates_missing_hosts
