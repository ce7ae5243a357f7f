"""A cell file for hosts is refused exactly if Debian's Python cannot read it."""

import subprocess
import tomllib

import pytest

from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.toml_version import require_toml_1_0

NEWER = ("{a = 1,\n b = 2}", "{a = 1, }", "{a = 1  # one\n}", "[{a = [1]\r\n}]", r'"\e"', r'"\\\x41"', '"""\\e"""')
OLDER = (
    *("{a = [1,\n 2,]}", '{a = """\n"""}', "{a = '''\n''''}", "[{a = 1},\n {a = 2},]", "1  # {,}"),
    *(r'"\\e"', r"'\e'", '"{,}"', r'"\"{"', '"""a""\\\n  e"""', "{}"),
)


def file_with(value):
    return f"[table]\nkey = {value}\nlast = 1\n"


@pytest.mark.parametrize("value", NEWER)
def test_newer_syntax_is_refused_with_its_line(value):
    tomllib.loads(file_with(value))
    with pytest.raises(DeployError, match=r"line 2 of the cell file needs TOML 1\.1"):
        require_toml_1_0(file_with(value))


@pytest.mark.parametrize("value", OLDER)
def test_similar_older_syntax_is_accepted(value):
    require_toml_1_0(file_with(value))


@pytest.mark.slow
@pytest.mark.needs("/usr/bin/python3")
def test_the_python_of_a_host_agrees():
    def is_read(value):
        command = ["/usr/bin/python3", "-ISc", "import sys, tomllib; tomllib.loads(sys.argv[1])", file_with(value)]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    assert tuple(filter(is_read, NEWER + OLDER)) == OLDER
