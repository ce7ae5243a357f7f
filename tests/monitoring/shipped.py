"""Reads the shipped monitoring files, and runs promtool."""

import json
import subprocess
from pathlib import Path
from typing import Any

import msgspec

from tests.needs import need

ROOT = Path(__file__).parents[2]
MONITORING = ROOT / "packaging" / "monitoring"


def read_yaml(name: str) -> Any:
    return msgspec.yaml.decode((MONITORING / name).read_bytes())


def alert_rules() -> list[dict[str, Any]]:
    return [rule for group in read_yaml("rules.yml")["groups"] for rule in group["rules"] if "alert" in rule]


def panel_queries() -> list[str]:
    """Return the queries of the Grafana dashboard, with its variables filled in."""
    text = (MONITORING / "grafana-dashboard.json").read_text()
    for variable, value in (("$cell", "shop"), ("$__rate_interval", "1m"), ("$__range", "6h")):
        text = text.replace(variable, value)
    return [target["expr"] for panel in json.loads(text)["panels"] for target in panel["targets"]]


def promtool(*words: str | Path, text: str = "") -> tuple[int, str]:
    """Run promtool with `text` as its input, and return its exit code and all its output."""
    need("promtool")
    command = ["promtool", *map(str, words)]
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=300, check=False)
    return done.returncode, done.stdout + done.stderr
