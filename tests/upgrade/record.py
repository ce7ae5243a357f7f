"""Records what the program around it says, orders and writes: `python -m tests.upgrade.record DIRECTORY`.

To be run once for each version, at its last commit, in a clean checkout. The same checkout gives the same bytes.
"""

import ast
import subprocess
import sys
from dataclasses import fields
from pathlib import Path
from typing import Any

import msgspec

from agreement.changes import Batch, Entry, encode_batch
from replica_manager.core.cell.entries import decode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.protocol.modes import Determinism
from replica_manager.protocol.peer_messages import PeerMessage
from tests.fuzz import corpus
from tests.simulation.cell.options import CLIENT_TABLE_ENTRIES_MAX, draw_options
from tests.simulation.cell.run import Run
from tests.simulation.cell.variants import FragmentingOptions
from tests.upgrade.recordings import archive_of, packed

PACKAGES = ("agreement", "exec_wrapper", "images", "replica_manager")
LOCKS = "packaging/locks/run.txt"
DIGEST_EVERY = 8
SEEDS_MAX = 400
NOT_SIMULATED = {"Consent", "Retire", "VersionForced"}
"""The orders of version 1 have `Consent`. Only an operator orders `Retire`; the stored cell has one. `VersionForced`
needs a server that is out from the start.
"""


def record(directory: Path) -> None:
    """Write all files of a version."""
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "program.tar.xz").write_bytes(packed(program()))
    (directory / "locks.txt.xz").write_bytes(packed((Path(__file__).parents[2] / LOCKS).read_bytes()))
    (directory / "messages.xz").write_bytes(packed(msgspec.msgpack.encode(messages())))
    (directory / "orders.xz").write_bytes(packed(msgspec.msgpack.encode(orders())))


def program() -> bytes:
    """Return the packages that run on a host, without comments and docstrings."""
    root = Path(__file__).parents[2]
    names = subprocess.check_output(["git", "ls-files", *PACKAGES], cwd=root, text=True).splitlines()
    files = {name: (root / name).read_bytes() for name in names}
    return archive_of(files | {name: bare(files[name].decode()).encode() for name in names if name.endswith(".py")})


def bare(text: str) -> str:
    """Return a module that does the same, in fewer bytes."""
    tree = ast.parse(text)
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            is_function = not isinstance(node, ast.Module)
            node.body = [one for one in node.body if not is_text(one)] or ([ast.Pass()] if is_function else [])
    return ast.unparse(tree)


def is_text(statement: ast.stmt) -> bool:
    """Whether a statement is a docstring, or one behind a field."""
    return (
        isinstance(statement, ast.Expr)
        and isinstance(statement.value, ast.Constant)
        and isinstance(statement.value.value, str)
    )


def messages() -> dict[str, list[bytes]]:
    """Return every kind of message, entry and batch, as encoded."""
    encode = msgspec.msgpack.Encoder().encode
    kinds: dict[str, PeerMessage] = {}
    for message in corpus.peer_messages():
        kinds.setdefault(type(message).__name__, message)
    return {
        "messages": [encode(message) for _, message in sorted(kinds.items())],
        "entries": corpus.cell_entries(),
        "batches": corpus.batches(),
    }


def orders() -> list[dict[str, Any]]:
    """Return agreed orders that contain every kind of entry and change: what they do, and what the disks hold."""
    missing = {type(decode_entry(entry)).__name__ for entry in corpus.cell_entries()} | {"ServerLeft", "ServerJoined"}
    missing -= NOT_SIMULATED
    recorded = []
    for seed in range(SEEDS_MAX):
        if not missing:
            break
        options = draw_options(seed)
        if "Fragment" in missing:
            options = FragmentingOptions(**{field.name: getattr(options, field.name) for field in fields(options)})
        run = Run(seed, options)
        run.go()
        agreed = run.history.longest_order
        names = {type(decode_entry(one.payload) if isinstance(one, Entry) else one).__name__ for one in agreed}
        if names & missing:
            missing -= names
            recorded.append({"seed": seed, **order(agreed, options.f, options.mode.determinism), "disks": disks(run)})
            print(f"seed {seed}; still missing: {', '.join(sorted(missing))}", flush=True)
    assert not missing, f"in {SEEDS_MAX} seeds there was no {missing}"
    return recorded


def order(agreed: list[Any], f: int, determinism: Determinism) -> dict[str, Any]:
    """Return one order, the digests of the cell state along it, and the state at its end."""
    state, digests = CellState(f, CLIENT_TABLE_ENTRIES_MAX, determinism=determinism), []
    for sequence, one in enumerate(agreed, 1):
        apply(state, sequence, one)
        if sequence % DIGEST_EVERY == 0:
            digests.append(state.digest())
    raw = [encode_batch(Batch((one,)) if isinstance(one, Entry) else Batch((), one)) for one in agreed]
    return {"f": f, "determinism": determinism, "order": raw, "digests": digests, "state": state.encode()}


def disks(run: Run) -> dict[str, list[tuple[bytes, bytes]]]:
    """Return what every member has written: agreement's records, and checkpoints of the cell state."""
    members = [*run.servers, *run.witnesses]
    return {str(member.own): list(member.storage.scan(b"", b"\xff" * 16)) for member in members}


if __name__ == "__main__":
    record(Path(sys.argv[1]))
