"""The configuration of the modes `pbft` and `rebft`."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from replica_manager.cli.root import spare
from replica_manager.config.byzantine_rules import UNUSED_KEYS, Tolerance, proxy_address, tolerance_of, weights_of
from replica_manager.config.loader import examine, load
from tests.replica_manager.config.cell_files import write


def servers(*ids: int) -> str:
    return "".join(f"[[server]]\nid = {one}\n" for one in ids)


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
@pytest.mark.parametrize("f", [1, 2, 5])
def test_the_mode_alone_gives_3f_plus_1_servers_and_no_witness(tmp_path: Path, mode: str, f: int) -> None:
    config, report = examine(write(tmp_path, f"f = {f}", mode))
    assert (report.findings, len(config.server), config.witness) == ([], 3 * f + 1, [])
    assert tolerance_of(config) == Tolerance(f, f, 2 * f + 1, 3 * f + 1)


def test_five_weighted_servers_tolerate_one_fault_with_a_quorum_of_three(tmp_path: Path) -> None:
    config, report = examine(write(tmp_path, "servers = 5\n[byzantine]\nweights = [2, 2, 1, 1, 1]"))
    assert (report.findings, tolerance_of(config)) == ([], Tolerance(1, 1, 5, 7))


def test_ids_may_have_gaps_and_weights_follow_their_order(tmp_path: Path) -> None:
    path = write(tmp_path, "servers = 5\n[byzantine]\nweights = [1, 1, 1, 1, 0]\n" + servers(7, 0, 1, 3, 4))
    assert weights_of(load(path)) == {0: 1, 1: 1, 3: 1, 4: 1, 7: 0}


@pytest.mark.parametrize(
    ("lines", "severity", "path", "words"),
    [
        ("witnesses = 1", "error", "cell.witnesses", "neither witnesses nor fencing"),
        ("[[witness]]\nid = 0", "error", "witness", "neither witnesses nor fencing"),
        ('fencing = "local"', "error", "cell.fencing", "neither witnesses nor fencing"),
        ("f = 6", "error", "cell.f", "at most 16"),
        (servers(0, 1), "error", "server", "needs 4 [[server]] sections"),
        ("servers = 1", "error", "cell.servers", "more than 1 servers"),
        ("servers = 3", "warning", "cell.servers", "1 can stop it"),
        ("[byzantine]\nweights = [1, 1]", "error", "byzantine.weights", "2 weights for 4 servers"),
        ("[byzantine]\nweights = [5, 1, 1, 1]", "warning", "byzantine.weights", "1 can stop it"),
        ("[byzantine]\nweights = [1, 1, -1, 1]", "error", "byzantine.weights[2]", "from 0 to 1000"),
        ("[byzantine]\nweights = 1", "error", "byzantine.weights", "a list of integers"),
        ("[byzantine]\nclients = []", "error", "byzantine.clients", "1 to 64 clients"),
        ('[byzantine]\nclients = ["a", "a"]', "error", "byzantine.clients", "listed twice"),
        ('[byzantine]\nclients = ["s1"]', "error", "byzantine.clients", "not a valid name"),
        ('[byzantine]\nclients = ["operator"]', "error", "byzantine.clients", "not a valid name"),
        ('[byzantine]\nclients = ["../a"]', "error", "byzantine.clients", "not a valid name"),
        ('[byzantine]\nproxy_address = "80"', "error", "byzantine.proxy_address", "80"),
        ("[byzantine]\nfast_reads = true", "error", "byzantine.fast_reads", "unknown key"),
        ("extra_active = 1", "warning", "cell.extra_active", "has no effect"),
        ("[limits]\nrequest_bytes_max = 8000000", "warning", "limits.request_bytes_max", "above 7340032"),
    ],
)
def test_a_setting_that_does_not_fit_is_reported_once(
    tmp_path: Path, lines: str, severity: str, path: str, words: str
) -> None:
    (finding,) = examine(write(tmp_path, lines))[1].findings
    assert (finding.severity, finding.path) == (severity, path)
    assert words in finding.message


@pytest.mark.parametrize("lines", ["servers = 4", "[byzantine]\ncalm_slots = 5"])
def test_another_mode_refuses_the_settings(tmp_path: Path, lines: str) -> None:
    (finding,) = examine(write(tmp_path, lines, "spare"))[1].findings
    assert (finding.severity, "applies only to" in finding.message) == ("error", True)


def test_the_dissent_interval_applies_with_strict_determinism(tmp_path: Path) -> None:
    assert examine(write(tmp_path, "[recovery]\ndissent_interval_s = 60"))[1].findings == []


def test_every_unused_key_exists(tmp_path: Path) -> None:
    config = load(write(tmp_path))
    for section, keys in UNUSED_KEYS.items():
        assert set(keys.split()) <= set(getattr(config, section).__struct_fields__)


def test_the_proxy_takes_over_the_published_address(tmp_path: Path) -> None:
    path = write(tmp_path, servers(0, 1, 2, 3) + 'publish = "127.0.0.1:8080"')
    assert proxy_address(load(path))[0].text == "127.0.0.1:8080"


def test_cell_check_prints_what_is_tolerated(tmp_path: Path) -> None:
    words = ["cell", "check", "-c", str(write(tmp_path, "servers = 3"))]
    assert "1 for safety, 0 for liveness" in CliRunner().invoke(spare, words).stdout
    assert json.loads(CliRunner().invoke(spare, [*words, "-o", "json"]).stdout)["tolerance"]["liveness"] == 0


@pytest.mark.parametrize(
    ("mode", "service", "severity", "words"),
    [
        ("spare", "", "error", 'needs mode = "pbft"'),
        ("rebft", "", "error", 'needs mode = "pbft"'),
        ("pbft", 'determinism = "best-effort"', "error", "record store"),
        ("pbft", 'listen = "http"', "error", "needs a label"),
        ("pbft", "unordered_reads = true", "warning", "orders all reads"),
    ],
)
def test_what_does_not_fit_selective_execution(
    tmp_path: Path, mode: str, service: str, severity: str, words: str
) -> None:
    path = write(tmp_path, '[byzantine]\nexecution = "selective"', mode)
    path.write_text(path.read_text().replace("[cell]", f"{service}\n[cell]"))
    (finding,) = examine(path)[1].findings
    assert (finding.severity, words in finding.message) == (severity, True)


@pytest.mark.parametrize(
    ("mode", "service", "more", "words"),
    [
        ("spare", "", "", "applies only to"),
        ("pbft", 'listen = "http"', "", None),
        ("rebft", 'determinism = "best-effort"', "", "record store"),
        ("pbft", "", 'execution = "selective"', "only f + 1 execute"),
        ("pbft", "", "", None),
        ("rebft", "", "", None),
    ],
)
def test_what_fits_tentative_execution(tmp_path: Path, mode: str, service: str, more: str, words: str | None) -> None:
    path = write(tmp_path, f"[byzantine]\ntentative = true\n{more}", mode)
    path.write_text(path.read_text().replace("[cell]", f"{service}\n[cell]"))
    findings = [(one.severity, str(words) in one.message) for one in examine(path)[1].findings]
    assert findings == ([] if words is None else [("error", True)])
