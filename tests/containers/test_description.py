"""How `[container]` and an image's configuration become the guest's description."""

from pathlib import Path

import pytest

from exec_wrapper.protocol.description import CONTAINER_ROOT
from images.containers.cache import ContainerImage
from images.containers.configuration import Configuration
from images.containers.dockerfile import Context
from images.containers.sources import parse_source
from images.errors import RecipeInvalid
from images.manifest import ContainerOrigin
from images.overlay import collect_inputs
from images.recipe import ContainerLayer
from images.services.compiler import compile_description, define_service
from images.services.schema import Container
from replica_manager.services.container_programs import obstacle
from replica_manager.services.description_check import check_description
from tests.containers.local_images import link, write_archive
from tests.containers.resolved_images import DYNAMIC, GO, STATIC, resolved


@pytest.mark.parametrize(
    ("keys", "line"),
    [
        ("", ["/entry", "serve"]),
        ('command = ["a", ""]', ["/entry", "a", ""]),
        ("command = []", ["/entry"]),
        ('entrypoint = ["b"]', ["b"]),
        ('entrypoint = [""]\ncommand = ["a"]', ["a"]),
    ],
)
def test_the_command_is_overridden_as_in_docker(keys: str, line: list[str]) -> None:
    assert compile_description(resolved(rest=keys)).processes[0].command == line


def test_the_service_runs_in_the_container_and_its_databases_do_not() -> None:
    rest = """migrate = [["migrate"]]
        [redis]
        [[step]]\nname = "s"\nrun = "s"
        [[command]]\nname = "c"\ncommand = ["c"]
        [[worker]]\nname = "w"\npreset = "rq"
        [[process]]\nname = "p"\ncommand = ["p"]\nready = "127.0.0.1:81"
    """
    top = 'environment = { A = "ours" }\nsecret_environment = { KEY = "key" }'
    variables = ["PATH=/venv/bin", "A=theirs", "B=x=y", "KEY=default"]
    guest = compile_description(resolved(top, rest, User="7:8", WorkingDir="app/", Env=variables, StopSignal="3"))
    inside = [*guest.processes[-2:], *guest.steps_after_start, guest.commands[0], guest.workers[0].command]
    inside += guest.container.migrations
    assert {(one.root, one.user, one.working_directory) for one in inside} == {(CONTAINER_ROOT, "7:8", "/app")}
    assert {one.root for one in (*guest.processes[:-2], guest.commands[1])} == {""}
    assert guest.container.environment == {"PATH": "/venv/bin", "A": "ours", "B": "x=y"}
    assert not guest.container.environment.keys() & guest.environment.keys()
    assert guest.container.migrations[0].command == ["/entry", "migrate"]
    assert (guest.http_address, guest.processes[-1].stop_signal) == ("tcp:127.0.0.1:80", "SIGQUIT")


def test_volumes_become_stores_in_the_tree() -> None:
    volumes = {path: {} for path in ("/data/", "/data/a", "../../home", "/tmp", "/var/log/app", "/cache")}
    guest = compile_description(
        resolved('state = ["/data/b", "/b"]\nstate_exclude = ["/cache", "/o*"]', Volumes=volumes)
    )
    paths = {store.name: store.options["path"] for store in guest.stores}
    assert paths == {name: f"{CONTAINER_ROOT}/{name}" for name in ("b", "data", "home")}
    assert guest.container is not None
    assert guest.container.excluded == ["/cache", "/o*"]
    assert guest.container.writable == ["/cache", "/data/a", "/var/log/app"]
    with pytest.raises(RecipeInvalid, match="`state` has /data/cache/sessions"):
        resolved('state = ["/data/cache/sessions"]\nstate_exclude = ["/data/c*"]', Volumes=volumes)
    with pytest.raises(RecipeInvalid, match="overlaps /data"):
        resolved('state_exclude = ["/d*/log"]', Volumes=volumes)


def test_a_volume_below_tmp_is_dropped_only_on_request() -> None:
    with pytest.raises(RecipeInvalid, match="/tmp/data"):
        resolved("", Volumes={"/tmp/data": {}})
    assert not resolved('state_exclude = ["/tmp/data"]', Volumes={"/tmp/data": {}}).state


@pytest.mark.parametrize(
    ("config", "setting"),
    [
        ({"Entrypoint": None, "Cmd": None}, 'command = ["a"]'),
        ({"ExposedPorts": None}, "port = 80"),
        ({"ExposedPorts": {"22": {}, "80": {}}}, "port = 80"),
        ({"User": "$(id)"}, 'user = "app"'),
        ({"User": "1000660000"}, 'user = "1000"'),
        ({"StopSignal": "SIGRTMIN+3"}, 'stop_signal = "TERM"'),
        ({"Volumes": {"/..": {}}}, "volumes = []"),
        ({"Volumes": {"/etc": {}}}, "volumes = []"),
        ({"Volumes": {"/a\x1b[2J": {}}}, "volumes = []"),
        ({"Volumes": {"/a/b": {}, "/a-b": {}}}, 'volumes = ["/a"]'),
    ],
)
def test_an_unusable_value_is_refused_with_the_key_that_overrides_it(config: dict, setting: str) -> None:
    with pytest.raises(RecipeInvalid) as caught:
        resolved(**config)
    assert str(caught.value).isprintable()
    assert f"`{setting.split()[0]}`" in caught.value.hint
    resolved(rest=setting, **config)


def test_the_digest_is_an_input_and_a_secret_variable_needs_its_file(tmp_path: Path) -> None:
    service = resolved('secret_environment = { KEY = "key" }')
    layers = [ContainerLayer(ContainerOrigin("a", digest), tmp_path, 3000) for digest in "12"]
    with pytest.raises(RecipeInvalid, match="KEY"):
        define_service(service, tmp_path, tmp_path, layers[0])
    (tmp_path / "key").write_text("hunter2")
    one, other = (define_service(service, tmp_path, tmp_path, layer) for layer in layers)
    assert (one.recipe.disk_mib, one.service.secrets["key"]) == (5048, b"hunter2")
    assert "hunter2" not in repr(one)
    assert collect_inputs(one).digest != collect_inputs(other).digest
    (tmp_path / "key").write_text("two\nlines\n")
    assert define_service(service, tmp_path, tmp_path, layers[0]).service.secrets["key"] == b"two\nlines"
    (tmp_path / "key").write_text("\n")
    with pytest.raises(RecipeInvalid, match="is empty"):
        define_service(service, tmp_path, tmp_path, layers[0])


@pytest.mark.parametrize(
    ("text", "name", "is_loopback"),
    [
        ("shop", "docker://shop:latest", False),
        ("localhost:5000/a/b:1.2", "docker://localhost:5000/a/b:1.2", True),
        ("docker://127.0.0.1.example/a:1", "docker://127.0.0.1.example/a:1", False),
        ("docker-archive:a.tar:shop:1", "docker-archive:/site/a.tar:shop:1", False),
        ("docker-daemon:shop:1", "docker-daemon:shop:1", False),
    ],
)
def test_a_source_means_what_it_means_to_docker_or_skopeo(text: str, name: str, is_loopback: bool) -> None:
    source = parse_source(text, Path("/site"))
    assert (source.name, source.is_loopback) == (name, is_loopback)


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ("", "either `image` or `build`"),
        ('image = "me:hunter2@registry.example/a"', "skopeo login"),
        ('image = "shop.tar"', "docker-archive:FILE"),
        ('image = "--help"', "not the name of an image"),
        ('image = "a"\ntarget = "b"', "no effect"),
        ('build = "."', "Dockerfile"),
        ('image = "a"\nmigrate = ["a"]', "a list of strings"),
        ('image = "a"\ncommand = "a b"', "a list of strings"),
        ('image = "a"\nstop_signal = "a"', "no such signal"),
        ('image = "a"\n[php]\nroot = "/a"', "already answers"),
        ('image = "a"\n[secret_environment]\nKEY = "hunter2"', "names no file"),
    ],
)
def test_a_mistake_is_reported_without_the_image(tmp_path_factory, keys: str, words: str) -> None:
    path = tmp_path_factory.mktemp("site") / "service.toml"
    path.write_text(f'name = "a"\n[container]\n{keys}')
    (finding,) = check_description(path)
    assert words in repr(finding)
    assert "hunter2" not in repr(finding)


@pytest.mark.parametrize(
    ("ignored", "is_seen"),
    [
        *((text, False) for text in ("src", "/src/", "*/*.py", "**/a.py", "!src\n*", "src\n!README", "\ufeffsrc\r\n")),
        *((text, True) for text in ("a.py", "*.py", "#src", "*\n!src", "src\n!src/a.py", "*\n!**/*.py", "src/a.py/b")),
    ],
)
def test_a_change_to_the_context_is_seen_unless_it_is_ignored(tmp_path: Path, ignored: str, is_seen: bool) -> None:
    (tmp_path / "src").mkdir()
    (tmp_path / "Dockerfile").touch()
    (tmp_path / ".dockerignore").write_text(ignored)
    context = Context(Container(build="."), tmp_path)
    before = context.fingerprint()
    (tmp_path / "src" / "a.py").touch()
    assert (context.fingerprint() != before) == is_seen


PROGRAMS = {"sh": DYNAMIC, "node": DYNAMIC, "sshd": DYNAMIC, "tini": STATIC, "gosu": GO, "forge": GO, "waiter": GO}


@pytest.mark.parametrize(
    ("command", "script", "is_refused"),
    [
        ("forge web", "", True),
        ("tini -- gosu node /bin/forge", "", True),
        ("/entry forge", 'if [ "$(id -u)" = 0 ]; then exec gosu app "$@"; fi\nexec "$@"', True),
        ("/entry forge", 'if [ "$(id -u)" = 0 ]; then exec gosu app "$0" "$@"; fi\nexec "$@"', True),
        ("sh /entry", 'exec 2>&1\nAPP=/bin/forge\nexec "$APP" \\\n web', True),
        ("/entry", "node prepare.js && forge web", True),
        ("/entry web", 'set -- forge "$@"\nexec "$@"', True),
        ("s6-svscan /etc/s6", "", True),
        ("tini -- gosu forge node", "", False),
        ("waiter db:5432 node a.js", "", False),
        ("/entry node", 'waiter db\n# exec forge\nexec gosu app "$@"', False),
        ("/entry", 'case "$1" in tool) exec forge;; esac\nnode a.js', False),
        ("/entry", 'if [ "$1" ]; then\nexec forge\nelse\nnode a.js\nfi', False),
        ("/entry", "node a.js &\nexec forge", False),
        ("/entry", 'exec gosu app "$UNKNOWN"', False),
        ("/entry", 'exec waiter db "$UNKNOWN"', False),
        ("/entry a", 'exec /entry "$@" "$@"\nexec /entry "$@"', False),
        ("/loop", "", False),
    ],
)
def test_an_image_is_refused_only_if_its_command_ends_in_a_program_without_the_shim(
    tmp_path: Path, command: str, script: str, is_refused: bool
) -> None:
    files = {f"usr/bin/{name}": content for name, content in (PROGRAMS | {"s6-svscan": DYNAMIC}).items()}
    files |= {f"etc/s6/{name}/run": f"#!/bin/sh\nexec {name}" for name in ("forge", "sshd")}
    files |= {"bin": link("../../usr/bin"), "loop": link("/loop"), "entry": f"#!/usr/bin/env bash\n{script}\n"}
    image = ContainerImage("", Configuration(command=command.split()), write_archive(tmp_path / "tree", files), 1)
    found = obstacle(image, Container())
    assert "bin/forge' is built with an unknown release" in found if is_refused else not found
    assert not obstacle(image, Container(), replaced=["/bin/forge"])
