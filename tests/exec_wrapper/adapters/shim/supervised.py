"""Runs a program under a supervisor, inside one request."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryFile

from exec_wrapper.adapters.http.launcher import become, spawn
from exec_wrapper.adapters.shim import Shim
from exec_wrapper.adapters.supervisor import ENDED, Supervisor, path_beside
from tests.exec_wrapper.adapters.http.conftest import USER
from tests.exec_wrapper.adapters.shim.conftest import NOW_S, SEED


def supervised(
    command: list[str], shim_library: str, place: Path, seed: bytes = SEED, stores: Sequence[str] = ()
) -> str:
    shim = Shim(shim_library, place.with_name("run"), 0, stores)
    with closing(shim), shim.request(NOW_S * 1_000_000 + 250, seed):
        shim.set_run_time(shim.time_us)
        with closing(Supervisor(path_beside(shim_library), shim.daemon_clocks)) as supervisor, TemporaryFile() as file:
            child = spawn(
                command, USER, shim.preloaded({}), str(place), confine=become, supervisor=supervisor, stdout=file
            )
            while (report := supervisor.run(lambda: None)).state != ENDED:
                supervisor.skip_to(report.due_ns)
            child.wait()
            file.seek(0)
            output = file.read().decode()
    assert child.returncode == 0
    return output
