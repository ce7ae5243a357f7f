"""The role in Ansible itself: its modules run, and what a host answers never becomes a variable."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from replica_manager.config.loader import load
from replica_manager.deploy.errors import HostsFailed
from replica_manager.deploy.hosts import names, playbook
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.new_cell import create_cell
from replica_manager.deploy.hosts.pair_records import deploy_records
from replica_manager.deploy.hosts.playbook import ANSIBLE, _environment
from replica_manager.deploy.interface import Options
from replica_manager.records.standby_pair import Pair, deployed_records, write_pair
from tests.replica_manager.deploy.hosts.fake_hosts import TEXT

pytestmark = [pytest.mark.long, pytest.mark.needs("ansible-playbook"), pytest.mark.timeout(600)]
ANSWER = """#!/bin/sh
echo '{"ansible_facts": {"spare_host": "another"}}'
"""
SSH = """#!/bin/sh
case "$*" in *is-root*) echo is-root;; *python3*) cat >/dev/null; echo "$RESULT";; esac
"""
PLAY = """
- hosts: all
  gather_facts: false
  tasks:
    - answer:
    - ansible.builtin.debug: {msg: "keys of {{ spare_host }}"}
"""


def play(directory: Path, file: Path, *words: str, **settings: str) -> str:
    """Run a playbook with the settings of `spare deploy`, for one host that is this machine."""
    (directory / "ansible.cfg").write_text("[defaults]\n")
    (directory / "inventory").write_text("one spare_host=own ansible_connection=local\n")
    environment = _environment(Options(), directory) | settings
    command = ["ansible-playbook", "-i", "inventory", *words, str(file)]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run(command, cwd=directory, env=environment, text=True, check=False, **streams).stdout


def test_a_fact_does_not_select_the_keys_of_another_host(tmp_path: Path) -> None:
    (tmp_path / "library").mkdir()
    (tmp_path / "library" / "answer").write_text(ANSWER)
    (tmp_path / "play.yml").write_text(PLAY)
    assert "keys of own" in play(tmp_path, tmp_path / "play.yml")
    assert "keys of another" in play(tmp_path, tmp_path / "play.yml", ANSIBLE_INJECT_FACT_VARS="true")


def test_the_role_refuses_a_playbook_in_which_facts_are_variables(tmp_path: Path) -> None:
    (file,) = create_cell(tmp_path, "kv", "libvirt", [Host(name) for name in "abcd"], mode="rebft")
    hosts = "".join(f"{name} ansible_connection=local\n" for name in "abcd")
    (tmp_path / "hosts").write_text(hosts)
    variables = f'{{"spare_cell_file": "{file}", "spare_command": ["{sys.executable}", "-m", "replica_manager"]}}'
    words = ("-i", "hosts", "--limit", "a,b,c,d", "--check", "-e", variables)
    settings = {"ANSIBLE_INJECT_FACT_VARS": "true", "PYTHONPATH": str(Path(__file__).parents[4])}
    assert "get another host's keys" in play(tmp_path, ANSIBLE / "site.yml", *words, **settings)


def test_a_module_runs_with_the_code_that_the_role_shares(tmp_path: Path) -> None:
    variables = json.dumps({"spare_archiver": {"digest": "", "directory": str(tmp_path)}})
    output = play(tmp_path, ANSIBLE / "archiver.yml", "--check", "-v", "-e", variables)
    assert "plan: remove the archiver" in output


def test_y12_a_server_reads_the_records_that_its_host_was_given(tmp_path: Path, monkeypatch) -> None:
    arguments, said = playbook._arguments, []
    local = ["--connection=local", "--limit=server-0", "-e", "ansible_become=false"]
    monkeypatch.setattr(playbook, "_arguments", lambda *given: [*arguments(*given), *local])
    monkeypatch.setattr(names, "ETC", tmp_path / "etc")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (tmp_path / "spare.toml").write_text(TEXT)
    pair = write_pair(Pair("1" * 64, "shop", "b", "{{ b }}", "promoted"), config := load(tmp_path / "spare.toml"), None)
    deploy_records(config, Options(), said.append)
    assert not said
    (tmp_path / "etc/cell.toml").write_text(TEXT)
    assert deployed_records(load(tmp_path / "etc/cell.toml")) == (pair, None)


def test_a_result_of_the_wrong_types_fails_only_the_step_of_its_host(tmp_path: Path, monkeypatch) -> None:
    """A turn goes on to reinstall the host after `HostsFailed`, but after no other exception."""
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    task, said = {"operation": "leave_marker", "layout": {}, "key": "00", "limit_s": 0, "ticket": "t"}, []
    arguments = (Host("alpha.invalid"), task, Request(str(tmp_path / "spare.toml")), Options(), said.append)
    monkeypatch.setenv("RESULT", '{"progress": 1}')
    playbook.run_recovery_task(*arguments)
    assert said == ["alpha.invalid: 1"]
    monkeypatch.setenv("RESULT", '{"failed": true, "msg": [2], "hint": 3}')
    with pytest.raises(HostsFailed, match=r"alpha.invalid: \[2\]"):
        playbook.run_recovery_task(*arguments)
