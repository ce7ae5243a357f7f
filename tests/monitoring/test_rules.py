"""The alert rules fire when they should, and lead to the runbook."""

import json
import re
from pathlib import Path

import pytest

from replica_manager.records.events.alarms import ALARM_KINDS
from tests.monitoring.shipped import MONITORING, ROOT, alert_rules, panel_queries, promtool, read_yaml

pytestmark = pytest.mark.slow


def test_promtool_accepts_every_case() -> None:
    code, output = promtool("test", "rules", MONITORING / "rules_test.yml")
    assert code == 0, output


def test_every_alert_fires_in_some_case() -> None:
    checks = [check for case in read_yaml("rules_test.yml")["tests"] for check in case.get("promql_expr_test", ())]
    fired = {sample["labels"] for check in checks for sample in check.get("exp_samples", ())}
    assert fired == {f'{{alertname="{rule["alert"]}"}}' for rule in alert_rules()}


def test_every_alert_links_to_an_entry_of_the_runbook_and_every_alarm_has_an_alert() -> None:
    entries = set(re.findall(r"(?m)^### (\w+)$", (ROOT / "docs" / "runbook.md").read_text()))
    linked: set[str] = set()
    for rule in alert_rules():
        anchor = rule["annotations"]["runbook_url"].rpartition("#")[2]
        linked |= alarms_selected_by(rule["expr"]) if anchor == "{{ $labels.alarm }}" else {anchor}
    assert linked <= entries
    assert ALARM_KINDS - linked == {"server_left"}, "a departure may be maintenance; it alerts as reduced redundancy"


def alarms_selected_by(expression: str) -> set[str]:
    selected = set(ALARM_KINDS)
    for operator, pattern in re.findall(r'alarm(=~|!~)"(.*?)"', expression):
        named = set(pattern.split("|"))
        assert named <= ALARM_KINDS
        selected = selected & named if operator == "=~" else selected - named
    return selected


def test_the_scrape_example_and_the_queries_of_the_dashboard_are_valid(tmp_path: Path) -> None:
    records = [{"record": f"panel:query{index}", "expr": query} for index, query in enumerate(panel_queries())]
    (tmp_path / "panels.yml").write_text(json.dumps({"groups": [{"name": "panels", "rules": records}]}))
    example = (MONITORING / "prometheus.yml").read_text().replace("/usr/share/spare/monitoring", str(MONITORING))
    (tmp_path / "prometheus.yml").write_text(example.replace("rule_files:\n", "rule_files:\n  - panels.yml\n"))
    code, output = promtool("check", "config", tmp_path / "prometheus.yml")
    assert code == 0, output
    assert f"{len(records)} rules found" in output
    assert f"{len(alert_rules())} rules found" in output
