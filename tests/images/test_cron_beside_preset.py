"""Debian's cron works as a daemon in an image without a container."""

import subprocess
from pathlib import Path

from exec_wrapper.adapters.http.launcher import Launcher
from images.services.compiler import compile_description, compile_recipe
from images.services.schema import Daemon, Database, Node, ServiceDescription

SERVICE = ServiceDescription(
    "site", node=Node("site.js", "/srv"), mariadb=Database("site"), daemon=[Daemon("cron", ["/usr/sbin/cron", "-f"])]
)


def test_no_session_needs_to_write_to_proc(tmp_path: Path) -> None:
    (tmp_path / "cron").write_text("session required pam_loginuid.so\nsession required pam_env.so\n")
    (step,) = (step for step in compile_recipe(SERVICE, tmp_path).steps if "/etc/pam.d" in step.run)
    subprocess.run(["sh", "-ec", step.run.replace("/etc/pam.d", str(tmp_path))], check=True)
    lines = (tmp_path / "cron").read_text().splitlines()
    assert [line for line in lines if not line.startswith("#")] == ["session required pam_env.so"]


def test_only_a_database_ignores_the_time_zone_of_the_image() -> None:
    description = compile_description(SERVICE)
    launcher, programs = Launcher(description, None, None), (*description.processes, *description.daemons)
    zones = {program.name: launcher.environment(program).get("TZ") for program in programs}
    assert zones == {"mariadb": "UTC", "node": None, "cron": None}
