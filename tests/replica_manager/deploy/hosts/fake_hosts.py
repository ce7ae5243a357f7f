"""Hosts in memory, which execute a plan step by step, in the order of the role."""

import functools
from collections.abc import Iterator
from pathlib import Path, PurePath
from typing import Any

from msgspec.structs import replace

from replica_manager.config.schema import Config
from replica_manager.deploy.hosts.facts import Copy, HostFacts, MemberFacts, Package, Request, Supplies, Survey
from replica_manager.deploy.hosts.layout import host_config
from replica_manager.deploy.hosts.planner import Plan, make_plan

TEXT = """\
[cell]
name = "shop"
kind = "hosts"
state_dir = "/var/lib/spare/shop"
[service]
image = "kv"
[hypervisor]
image_dir = "/var/lib/spare/images"
[[server]]
id = 0
host = "a"
public_address = "a:7700"
private_address = "a:7800"
[[server]]
id = 1
host = "b"
public_address = "b:7700"
private_address = "b:7800"
[[witness]]
id = 0
host = "c"
private_address = "c:7800"
"""
IMAGE = "kv-0123456789ab"
FRESH = HostFacts(architecture="amd64")
DOWN = HostFacts(error="ssh: connect to host: No route to host")


@functools.cache
def config_of(text: str) -> Config | None:
    return host_config(text, Path("/nonexistent"))


class FakeHosts:
    """A workstation and its hosts. The cell serves while a majority of its members run."""

    def __init__(self, text: str = TEXT) -> None:
        self.text, self.build, self.image = text, "1", IMAGE
        self.hosts = {one.host: FRESH for one in (*self.config.server, *self.config.witness)}
        self.log: list[str] = []

    @property
    def config(self) -> Config:
        return config_of(self.text)

    def change(self, host: str, **fields: Any) -> None:
        self.hosts[host] = replace(self.hosts[host], **fields)

    def change_member(self, host: str, name: str, **fields: Any) -> None:
        members = self.hosts[host].members
        self.change(host, members={**members, name: replace(members.get(name, MemberFacts()), **fields)})

    def running(self) -> list[str]:
        return [name for host in self.hosts.values() for name, one in host.members.items() if one.is_running]

    def status(self, name: str) -> dict[str, Any]:
        up, servers = self.running(), self.config.server
        count = len(servers) + len(self.config.witness)
        has_quorum = 2 * len(up) > count or not self.config.witness
        return {
            "state": "serving" if len(up) == count else "degraded" if has_quorum else "returning",
            "release": "1.0",
            "maintenance": [],
            "is_leader": name == "server-0",
            "images": {str(one.id): IMAGE for one in servers},
            "servers": [{"server": one.id, "live": f"server-{one.id}" in up} for one in servers],
            "version": {"members": [{"member": one[0] + one[-1], "version": 3} for one in up if one != name]},
        }

    def plan(self, supplies: Supplies | None = None, **request: Any) -> Plan:
        return make_plan(self.survey(**request), supplies or self.supplies())

    def survey(self, **request: Any) -> Survey:
        hosts = {}
        for name in dict.fromkeys(one.host for one in (*self.config.server, *self.config.witness)):
            members = self.hosts[name].members
            asked = {key: replace(one, status=self.status(key)) for key, one in members.items() if one.is_running}
            hosts[name] = replace(self.hosts[name], members={**members, **asked})
        texts = {self.text, *(one.cell_text for host in hosts.values() for one in (host, *host.members.values()))}
        configs = {text: config_of(text) for text in texts if config_of(text)}
        return Survey(Request("spare.toml", **request), self.text, self.config, hosts, configs)

    def supplies(self) -> Supplies:
        return Supplies(
            Package("spare.deb", "1.0", self.build, "amd64"),
            {name: Copy(name, f"/images/{name}", "0755") for name in (IMAGE, self.image)},
            {one.id: self.image for one in self.config.server},
            keys={name: [Copy("key", "key", "0600")] for name, host in self.hosts.items() if not host.keys},
        )

    def deploy(self, **request: Any) -> None:
        for _ in self.steps(**request):
            pass

    def steps(self, **request: Any) -> Iterator[None]:
        """Execute a plan, and yield after each change."""
        plan = self.plan(**request)
        for name, work in plan.hosts.items():
            images = [*self.hosts[name].images, *(PurePath(one.target).name for one in work.images)]
            yield self.change(name, images=images)
            yield from self._install(name, work.package, False)
            if work.swap_mib is not None:
                yield self.change(name, swap_mib=work.swap_mib)
        yield from self._stop(plan)
        if plan.stop_first:
            plan = self.plan(**request)
        for name, work in plan.hosts.items():
            self.change(name, keys={"key": ""} if work.keys else self.hosts[name].keys)
            yield from self._install(name, False, work.cell_file)
        for name in plan.hosts if plan.bootstrap else ():
            yield self.change(name, members={}, has_served=False, bootstrap_mark=request.get("state_digest", ""))
        for name, work in plan.hosts.items():
            for member in work.start:
                yield self._start(name, member, "bootstrap" if plan.bootstrap else "start")
        for turn in plan.turns:
            assert self.status("")["state"] == "serving", "the role would wait forever"
            yield from self._install(turn.host, turn.package, turn.cell_file)
            yield self.stop(turn.host, turn.member)
            yield self._start(turn.host, turn.member, "restart")
        for name, work in plan.hosts.items():
            for member in work.reload:
                self.log.append(f"reload {member}")
                yield self.change_member(name, member, cell_text=self.hosts[name].cell_text)
            if work.unmark:
                yield self.change(name, bootstrap_mark=None)

    def stop(self, host: str, member: str) -> None:
        self.change_member(host, member, is_running=False, is_active=False, cell_text="")

    def _stop(self, plan: Plan) -> Iterator[None]:
        for name, work in plan.hosts.items():
            for member in (*work.stop, *work.retire):
                yield self.stop(name, member)

    def _install(self, host: str, package: bool, cell_file: bool) -> Iterator[None]:
        if package:
            members = {name: replace(one, is_current_build=False) for name, one in self.hosts[host].members.items()}
            yield self.change(host, version="1.0", build=self.build, members=members)
        if cell_file:
            yield self.change(host, cell_text=self.text)

    def _start(self, host: str, member: str, how: str) -> None:
        self.log.append(f"{how} {member}")
        flags = dict.fromkeys(("has_state", "is_active", "is_running", "is_enabled", "is_current_build"), True)
        self.change_member(host, member, cell_text=self.hosts[host].cell_text, **flags)
        if self.status("")["state"] != "returning":
            for name, found in self.hosts.items():
                if any(key.startswith("server") and one.is_running for key, one in found.members.items()):
                    self.change(name, has_served=True)


MOVED = TEXT.replace('"b', '"d')


def deployed(text: str = TEXT) -> FakeHosts:
    cell = FakeHosts(text)
    cell.deploy()
    cell.log.clear()
    return cell


def moved(text: str = TEXT) -> FakeHosts:
    cell = deployed(text)
    cell.text, cell.hosts["d"] = text.replace('"b', '"d'), FRESH
    return cell


WIKI = TEXT.replace("shop", "wiki").replace("[cell]", "[cell]\nslot = 1").replace(":7", ":8").replace("/images", "/w")
