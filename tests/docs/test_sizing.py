"""The figures of the sizing page follow from the code."""

import re

import pytest

from benchmarks.harness.cell import MeasuredPlan, measured_cell
from benchmarks.harness.load.process import FRAMED, load_command, run_load
from benchmarks.harness.usage import difference
from benchmarks.recovery.disk import KINDS
from replica_manager.config.schema import LimitsSection, UpdatesSection
from replica_manager.core.admission.admission import REPLY_BYTES_MAX
from replica_manager.hypervisor.console import CONSOLE_BYTES_MAX
from replica_manager.intake.arrival import HELD_BYTES_MAX
from replica_manager.intake.unread_replies import UNREAD_BYTES_MAX
from replica_manager.records.events.file import FILE_BYTES_MAX
from tests.docs.network_model import Batching, Shape, network_bytes
from tests.docs.pages import DOCS

PAGE = (DOCS / "reference/sizing.md").read_text()


def test_the_tables_have_the_default_limits() -> None:
    limits, updates = LimitsSection(), UpdatesSection()
    memory = [updates.buffer_bytes_max, limits.lag_bytes_max, REPLY_BYTES_MAX, HELD_BYTES_MAX, UNREAD_BYTES_MAX]
    disk = [
        updates.buffer_disk_bytes_max,
        updates.backlog_bytes_max,
        4 * limits.log_bytes_max,
        5 * FILE_BYTES_MAX,
        9 * CONSOLE_BYTES_MAX,
    ]
    rows = re.findall(r"(?m)\| (?:Fixed|[^|]*_max`) \| (\d+) \|$", PAGE)
    assert [int(mib) << 20 for mib in rows] == [*memory, *disk]
    assert sum(memory) + HELD_BYTES_MAX + UNREAD_BYTES_MAX < 2 << 30, "with two ports"
    assert sum(disk) < 6 << 30


def test_the_factors_of_the_disk_formula_are_those_that_the_benchmark_checks() -> None:
    rows = re.findall(r"(?m)^\| (.*) \| (\d) \| (\d) \| (\d+) \|$", (DOCS / "install.md").read_text())
    stated = {title.partition(",")[0]: tuple(map(int, factors)) for title, *factors in rows}
    assert stated == {kind.title: (kind.peak, kind.fresh, kind.host) for kind in KINDS.values()}
    limits = (DOCS / "reference/limits.md").read_text()
    assert f"`{KINDS['mariadb'].host} × size of a database" in limits  # noqa: RUF001
    assert f"For files, the factor is {KINDS['state'].host}, and for Redis {KINDS['redis'].host}." in limits


@pytest.mark.parametrize("f", [1, 2, 3])
@pytest.mark.parametrize("q", [100, 1024, 100_000])
def test_the_formula_for_the_network_is_close_to_the_exact_one(f: int, q: int) -> None:
    formula = "(f + f / (f + 1)) × (q + 70) + 150 × f × (f + 1)"  # noqa: RUF001
    assert formula in PAGE
    exact = network_bytes(Shape(f, q), Batching(slots=1, frames=2 * f * (f + 1)))
    assert (f + f / (f + 1)) * (q + 70) + 150 * f * (f + 1) == pytest.approx(exact, rel=0.15)


@pytest.mark.slow
@pytest.mark.long
def test_a_real_cell_is_near_the_exact_formula_whatever_the_size_of_its_updates(tmp_path) -> None:
    with measured_cell(MeasuredPlan(tmp_path, orders_reads=True), print) as cell:
        for payload_bytes, update_bytes in ((8192, 0), (64, 8192)):
            sizes = {"payload_bytes": payload_bytes, "update_bytes": update_bytes}
            before = cell.counters()
            load = run_load(load_command(FRAMED, cell.addresses, clients=16, warm_up_s=0, session_s=2, **sizes))
            counts = {
                name: count / load["requests_sent"] for name, count in difference(cell.counters(), before).items()
            }
            exact = network_bytes(Shape(1, payload_bytes), Batching(counts["slots"], counts["peer_frames_sent"]))
            assert counts["peer_bytes_sent"] == pytest.approx(exact, rel=0.25)
