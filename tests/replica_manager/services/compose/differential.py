"""Compares SPARE's reading of compose projects with that of `docker-compose config`, version 2 or later.

    python -m tests.replica_manager.services.compose.differential --seeds 300   # generated projects
    python -m tests.replica_manager.services.compose.differential DIR...        # your own
    python -m tests.replica_manager.services.compose.differential --record      # after a change to the generator

Debian 12 has only version 1, so the tests use `recorded.txt`, which has a digest of Compose's reading for each seed.

The generator omits two cases that Compose garbles and SPARE does not. Compose appends a time of day to an unquoted date
when it merges files, and it reads `!reset null` within `!override` as the text `null`.
"""

import argparse
import hashlib
import json
import random
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from replica_manager.services.compose.notes import Notes
from replica_manager.services.compose.project import read_project
from replica_manager.services.compose_site import HostFiles

RECORD = Path(__file__).with_name("recorded.txt")
SHELL = {"HOME": "/home/operator", "FROM_SHELL": "shell", "BOTH": "shell wins"}
_NAMES = ["A", "B", "EMPTY", "UNSET", "BOTH", "FROM_SHELL"]
_SCALARS = """yes no on Off true True FALSE null ~ 0 007 089 0o17 0x1F 0b11 1_000 +5 -3 1.10 1.0 .5 1e3 1e21 1.5e-7
22:22 1234567.0 12345678901234567890123 1.2.3 a#b é '010' "a\\tb" 'it''s' = 1e 0e123 -0 _1"""
_COMMANDS = [
    "serve --port 80",
    """sh -c "a && b 'c d' \\"e\\"" """,
    "a 'b\\c' d\\ e \"\" f",
    'echo "a\\.b" $$HOME #c',
    "migrate && serve",
    "serve 2>log",
    'printf "a\\nb" c\\td',
    "",
]


def _template(draw: random.Random, depth: int = 0) -> str:
    name = draw.choice(_NAMES)
    if depth < 2 and draw.random() < 0.5:
        return f"${{{name}{draw.choice([':-', '-', ':+', '+'])}{_template(draw, depth + 1)}}}{draw.choice(['', '/x'])}"
    return draw.choice([f"${name}", f"${{{name}}}", f"$${name}", "a b", "", "5$ x", "a:b-c", "${BOTH:?no}", "$1"])


def _variables(draw: random.Random, names: list[str]) -> str:
    lines = ["# comment", "", "EMPTY="]
    for name in names:
        text = _template(draw)
        values = [text, f'"{text}"', f"'{text}'", f"x{text} # c", "a#b", '"a\\nb\\"\\$A\\\\ \\d" # c', "'a\nb\\'\\n'"]
        value = draw.choice([*values, "a=b ", "a\\nb", 'a"b"', " # c"])
        assignment = draw.choice(["=", "=", " = ", ": "]) + value if draw.random() < 0.9 else ""
        lines.append(draw.choice(["", "export ", "  "]) + name + assignment)
    return "\n".join(lines) + "\n"


def _service(draw: random.Random, has_tags: bool) -> str:
    def some(*items: str) -> str:
        return "".join(f"\n      - {item}" for item in draw.sample(items, draw.randint(1, min(3, len(items)))))

    def environment() -> str:
        names = draw.sample(["A", "X", "Y", "Z", "UNSET", "FROM_SHELL"], 3)
        if draw.random() < 0.4:
            return some(*(json.dumps(draw.choice([name, f"{name}={_template(draw)}"])) for name in names))
        values = [
            *draw.sample(_SCALARS.split(), 4),
            json.dumps(_template(draw)),
            "",
            "|\n        a\n        b",
            "!!str 010",
        ]
        lines = [f"{name}: {draw.choice(values + ['!reset null'] * has_tags)}" for name in names]
        lines.insert(draw.randint(0, 3), draw.choice(["<<: *one", "<<: [*two, *one]", ""]))
        return "".join(f"\n      {line}" for line in lines)

    ports = ["80", "8080:80", "22:22", "127.0.0.1::81", "'[::1]:82:82'", "53:53/udp", "90-91:70-71", "60-62:60"]
    mounts = ["data:/data", "./x:/data/:ro", "/cache", "~/y:/y:z,ro", "/srv/z:/z:rw", ".:/app", "./a/../b:/b"]
    keys = {
        "environment": environment(),
        "env_file": draw.choice(["a.env", "[b.env, a.env]", "[{path: no.env, required: false}, {path: b.env}]"]),
        "ports": some(*ports, "{target: 80, published: '8080'}", "${UNSET:-83}:83"),
        "expose": some("3000", "'3001'", "3002/tcp"),
        "volumes": some(*mounts, "{type: bind, source: w, target: /y, read_only: true}", "{type: tmpfs, target: /t}"),
        "command": json.dumps(draw.choice([*_COMMANDS, ["a", _template(draw)], []])),
        "entrypoint": json.dumps(draw.choice([*_COMMANDS, ["b"], None])),
        "depends_on": draw.choice(["[db]", "{db: {condition: service_completed_successfully}}"]),
        "build": draw.choice([".", "./app", "{context: c, target: t, args: [A, K=v]}", "{context: ., args: {L: 1}}"]),
        "healthcheck": draw.choice(["{test: curl localhost}", "{test: [CMD, a]}", "{interval: 5s}"]),
        "secrets": draw.choice(["[key]", "[{source: key, target: /other}]"]),
        "networks": draw.choice(["[default]", "{default: {aliases: [p]}}", "{default: {aliases: [q]}}"]),
        "labels": draw.choice(["[a=b, c]", "{a: 1}"]),
        "user": draw.choice(["'1000'", "1000:10", "app"]),
    }
    tags = ["", "", "", "!override ", "!reset "] if has_tags else [""]
    lines = [f"    {key}: {draw.choice(tags)}{keys[key]}\n" for key in keys if draw.random() < 0.6]
    return "".join(line.replace("!reset null", "") if "!override" in line else line for line in lines)


def generate(seed: int, directory: Path) -> None:
    """Write a project with an override file, an extended file and an included one."""
    draw = random.Random(seed)
    head = "x-one: &one {X: one, W: $A}\nx-two: &two {X: two}\nservices:\n"
    extends = draw.choice(["", "    extends: other\n", "    extends: {file: sub/base.yaml, service: base}\n"])
    files = {
        "compose.yaml": f"{head}  web:\n    image: web\n{extends}{_service(draw, bool(extends))}"
        f"  other:\n    image: other\n{_service(draw, False)}  db: {{image: db}}\n"
        "  debug: {image: debug, profiles: [debug]}\nvolumes: {data: }\nsecrets: {key: {file: ./a.env}}\n"
        + draw.choice(["", "include: [sub/more.yaml]", "include: [{path: sub/more.yaml, env_file: b.env}]"]),
        "compose.override.yaml": f"{head}  web:\n    image: web:2\n{_service(draw, True)}",
        "sub/base.yaml": f"{head}  base:\n    image: base\n{_service(draw, False)}",
        "sub/more.yaml": f"{head}  more:\n    image: more\n{_service(draw, False)}",
        ".env": _variables(draw, ["A", "BOTH", "B"]) + draw.choice(["", "COMPOSE_PROFILES=x,debug\n"]),
        "sub/.env": "A=inner\nUNSET=inner\n",
    }
    for name in ("a.env", "b.env", "sub/a.env", "sub/b.env"):
        files[name] = _variables(draw, draw.sample(["A", "X", "V", "UNSET"], 3))
    (directory / "sub").mkdir(parents=True)
    for name, text in files.items():
        (directory / name).write_text(text)


def _summary(service: dict[str, Any]) -> dict[str, Any]:
    def items(key: str) -> list[Any]:
        value = service.get(key, [])
        return list(value.values() if isinstance(value, dict) else value)

    def given(values: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in values.items() if value is not None}

    build = service.get("build", {})
    plain = ("image", "command", "entrypoint", "user", "working_dir", "hostname", "container_name", "network_mode")
    return {
        **{key: service.get(key) for key in plain},
        "environment": given(service.get("environment", {})),
        "labels": {name: value or "" for name, value in service.get("labels", {}).items()},
        "build": [build.get("context"), build.get("target"), given(build.get("args", {}))],
        "dockerfile": build.get("dockerfile", "Dockerfile"),
        "ports": sorted({(one["target"], one.get("published", ""), one["protocol"]) for one in items("ports")}),
        "expose": sorted(set(items("expose"))),
        "volumes": sorted(
            (one["target"], one["type"], one.get("source", "").rstrip("/"), one.get("read_only", False))
            for one in items("volumes")
        ),
        "secrets": sorted((one["source"], one["target"]) for one in items("secrets")),
        "awaits": sorted(name for name, one in service.get("depends_on", {}).items() if "compl" in one["condition"]),
        "aliases": sorted({alias for one in items("networks") for alias in (one or {}).get("aliases", [])}),
        "test": service.get("healthcheck", {}).get("test"),
    }


def _reading(services: dict[str, Any], directory: Path) -> Any:
    summaries = {name: _summary(service) for name, service in services.items()}
    return json.loads(json.dumps(summaries).replace(str(directory), "/project"))


def ours(directory: Path) -> Any:
    """Return SPARE's reading, or the text of its errors."""
    notes = Notes()
    project = read_project([directory], HostFiles(), SHELL, notes)
    return "; ".join(map(str, notes.of("refused"))) or _reading(project.services, directory)


def theirs(directory: Path) -> Any:
    """Return Compose's reading, or the text of its errors. The command needs no daemon."""
    command = [shutil.which("docker-compose") or sys.exit("docker-compose is not in PATH"), "config", "--format=json"]
    done = subprocess.run(command, cwd=directory, env=SHELL, capture_output=True, text=True)
    if done.returncode:
        return done.stderr.splitlines()[-1]
    return _reading(json.loads(done.stdout.replace("$$", "$"))["services"], directory)


def digest(reading: Any) -> str:
    text = json.dumps(reading, sort_keys=True)
    return "refused" if isinstance(reading, str) else hashlib.sha256(text.encode()).hexdigest()[:16]


def _differences(own: Any, other: Any, place: str) -> list[str]:
    if isinstance(own, dict) and isinstance(other, dict):
        return [line for key in own | other for line in _differences(own.get(key), other.get(key), f"{place}.{key}")]
    return [] if own == other else [f"{place}: SPARE {own!r:.200}, Compose {other!r:.200}"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("directories", nargs="*", type=Path)
    parser.add_argument("--seeds", type=int, default=60)
    parser.add_argument("--record", action="store_true")
    options = parser.parse_args()
    digests, different = [], 0
    with tempfile.TemporaryDirectory() as scratch:
        generated = [] if options.directories else [Path(scratch, str(seed)) for seed in range(options.seeds)]
        for seed, directory in enumerate(generated):
            generate(seed, directory)
        for directory in map(Path.resolve, generated or options.directories):
            own, other = ours(directory), theirs(directory)
            digests.append(digest(other))
            if digest(own) != digest(other):
                different += 1
                print(*_differences(own, other, directory.name), sep="\n")
    if options.record:
        RECORD.write_text("\n".join(digests) + "\n")
    print(f"{len(digests)} projects, {digests.count('refused')} refused by Compose, {different} read differently")
    return bool(different)


if __name__ == "__main__":
    sys.exit(main())
