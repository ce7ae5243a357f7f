"""Compiles the modules on a server's request path with mypyc, unless the build is up to date.

`replica_manager.system.compiled` loads the result. CC selects the C compiler, and CFLAGS adds to its options.
See docs/internals/contributing.md, "Compiled modules".
"""

import argparse
import fcntl
import json
import os
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

# Not through PYTHONPATH: pip's isolated build removes this directory from it if the checkout is installed as editable.
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from replica_manager.system import compiled

HOT = {
    "agreement": "output",
    "agreement.paxos": "acceptor cold_start context election leader learner log node origin proposer quorum "
    "reconfiguration routing snapshot_transfer voting witness_release",
    "exec_wrapper.protocol": "framing",
    "replica_manager.core": "components domain_answers manager output",
    "replica_manager.core.admission": "admission gate",
    "replica_manager.core.cell": "client_table entries.codec state transitions.apply",
    "replica_manager.core.execution": "feed request_log retention tentative_feed update_buffer",
    "replica_manager.core.faults": "fault_handling stall_clock",
    "replica_manager.core.handlers": "domains entries peers",
    "replica_manager.core.reads": "execution origin",
    "replica_manager.core.voting": "catch_up disputes settling_voter split_votes value_exchange vote_count voter",
    "replica_manager.intake": "arrival client_payloads framed_listener front_door http_framing http_head "
    "http_connection http_listener http_ordering http_replies http_shared http_streaming paced_writer unread_replies",
    "replica_manager.server": "health_monitor replica tally",
    "replica_manager.server.domains": "wrapper_link wrapper_session",
    "replica_manager.server.ordering": "agreement_events member_driver progress_exchange",
    "replica_manager.server.peers": "channel codec connection link messaging send_queue transport",
    "replica_manager.server.storage": "storage_worker",
    "replica_manager.system": "clock histogram random_bytes",
}
"""The modules that a profile of reads and writes shows, and those that subclass their classes."""
MODULES = [f"{package}.{name}" for package, names in HOT.items() for name in names.split()]
PACKAGES = ("agreement", "exec_wrapper", "images", "replica_manager")
VERSION_FILE = "replica_manager/system/release.py"
"""No compiled module uses it, and `build_deb.py --version` edits it after the build."""
WORK = Path("var/compile")
CC = shlex.split(os.environ.get("CC", "cc"))
CFLAGS = shlex.split(f"-O2 -fno-plt -w -fPIC -fwrapv -fvisibility=hidden -DNDEBUG {os.environ.get('CFLAGS', '')}")
"""NDEBUG concerns only the C runtime. Python's assertions stay."""
REMEDY = "install gcc, libc6-dev and the headers of this Python, or set SPARE_PURE_PYTHON=1"
MYPY_OPTIONS = (
    "--config-file=",
    "--cache-dir=/dev/null",
    "--follow-imports=silent",
    "--ignore-missing-imports",
    # mypyc replaces code that mypy takes for unreachable with an exception, and mypy can be wrong about that.
    "--warn-unreachable",
)
UNCHECKED_TYPES = ("bytes", "float")
"""Types for which compiled code must accept any object, as Python does.

A large value is a `memoryview` that is annotated as `bytes` (`protocol.large_values`). mypyc's type check would end the
server at the first large request or reply. An `int` that is annotated as `float` would be converted, and so be encoded
differently than by a peer that runs plain Python.
"""


def translate() -> tuple[list[Any], list[str]]:
    """Generate the C code. Return the extensions to build, and the project's files on which they depend."""
    import mypyc
    from mypy.server.subexpr import get_subexpressions
    from mypyc.codegen import emitmodule

    check, sources = emitmodule.parse_and_typecheck, list[str]()

    def check_and_relax(*arguments: Any, **options: Any) -> Any:
        result: Any = check(*arguments, **options)
        expressions = [node for module in MODULES for node in get_subexpressions(result.files[module])]
        _relax_types(result.files["builtins"], expressions)
        _undo_narrowing(result.types, expressions)
        ours = (file for name, file in result.files.items() if name.partition(".")[0] in PACKAGES)
        sources.extend(os.path.relpath(file.path) for file in ours)
        return result

    emitmodule.parse_and_typecheck = check_and_relax
    # The compiled form of this module would call the original function.
    mypycify = runpy.run_path(str(Path(mypyc.__path__[0]) / "build.py"))["mypycify"]
    shutil.rmtree(WORK / "c", ignore_errors=True)
    extensions = mypycify(
        [*MYPY_OPTIONS, *(f"{module.replace('.', '/')}.py" for module in MODULES)],
        multi_file=True,
        group_name=compiled.LIBRARY.removesuffix("__mypyc"),
        target_dir=str(WORK / "c"),
    )
    assert sources, "this version of mypyc has bypassed UNCHECKED_TYPES"
    return extensions, sorted(set(sources) - {VERSION_FILE})


def _relax_types(builtins: Any, expressions: list[Any]) -> None:
    """Make mypyc treat `UNCHECKED_TYPES` as generic objects. It has no option for that, but does so for a NewType.

    A call of a NewType is compiled to nothing, so expressions such as `bytes(view)` get an unmarked copy of the class.
    """
    from mypy.nodes import RefExpr, TypeInfo

    for name in UNCHECKED_TYPES:
        marked = builtins.names[name].node
        marked.is_newtype = True
        unmarked = TypeInfo(marked.names, marked.defn, "builtins")
        unmarked.mro = marked.mro
        for node in expressions:
            if isinstance(node, RefExpr) and node.node is marked:
                node.node = unmarked


def _undo_narrowing(types: dict[Any, Any], expressions: list[Any]) -> None:
    """Make compiled code check an attribute against its declared type, not against what mypy has inferred in one place.

    The inference is wrong if a call has changed the attribute meanwhile, and in `old, self.x = self.x, None`.
    """
    from mypy.nodes import Decorator, MemberExpr, Var
    from mypy.subtypes import find_member
    from mypy.types import Instance, get_proper_type

    declared: dict[Any, Any] = {}
    for node in expressions:
        if isinstance(node, MemberExpr) and isinstance(owner := get_proper_type(types.get(node.expr)), Instance):
            member = getattr(owner.type.get(node.name), "node", None)
            if isinstance(member, Var) or (isinstance(member, Decorator) and member.var.is_property):
                declared[node] = find_member(node.name, owner, owner)
    types.update(declared)


def build_extensions(extensions: list[Any]) -> None:
    """Compile and link on all processors. An object file is reused if its C code is the same."""
    from mypy.version import __version__

    objects = WORK / "objects"
    objects.mkdir(exist_ok=True)

    def compile_file(extension: Any, source: str) -> Path:
        includes = [f"-I{path}" for path in (*extension.include_dirs, sysconfig.get_path("include"))]
        is_generated = Path(source).name.startswith("__native")
        inputs = [Path(source), *(sorted((WORK / "c").glob("__native*.h")) if is_generated else ())]
        tools = repr((CC, CFLAGS, sys.version, __version__)).encode()
        target = objects / f"{compiled.digest_of([tools, *map(Path.read_bytes, inputs)])}.o"
        if not target.exists():
            _run_cc(*includes, "-c", source, "-o", target.with_suffix(".new"))
            target.with_suffix(".new").rename(target)
        return target

    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        jobs = {ext.name: [pool.submit(compile_file, ext, source) for source in ext.sources] for ext in extensions}
    files = {name: [job.result() for job in some] for name, some in jobs.items()}
    shutil.rmtree(compiled.DIRECTORY, ignore_errors=True)  # running servers keep the files that they have mapped
    compiled.DIRECTORY.mkdir()
    for name, some in files.items():
        _run_cc("-shared", "-Wl,-z,relro,-z,now,--no-as-needed", *some, "-o", compiled.file_of(name))
    for unused in set(objects.iterdir()).difference(*files.values()):
        unused.unlink()


def missing_tool() -> str:
    """Return what this machine lacks to compile an extension module; empty if it lacks nothing."""
    if shutil.which(CC[0]) is None:
        return f"the C compiler {CC[0]} is not installed"
    return "" if Path(sysconfig.get_path("include"), "Python.h").exists() else "Python's headers are not installed"


def _run_cc(*arguments: str | Path) -> None:
    if subprocess.run([*CC, *CFLAGS, *arguments], check=False).returncode:
        sys.exit(f"error: {CC[0]} has failed; {REMEDY}")


def build() -> None:
    """Bring the compiled modules up to date."""
    recipe = compiled.digest_of([Path(__file__).read_bytes(), repr((CC, CFLAGS)).encode()])
    if compiled.is_pure_wanted() or (not compiled.build_objection() and compiled.read_manifest().recipe == recipe):
        return
    if reason := missing_tool():
        sys.exit(f"error: {reason}; {REMEDY}")
    sys.stderr.write(f"compiling {len(MODULES)} modules, which takes a few minutes\n")
    # Read the source first, so that an edit during the build makes the result stale.
    before = {str(path): path.read_bytes() for package in PACKAGES for path in Path(package).rglob("*.py")}
    extensions, sources = translate()
    build_extensions(extensions)
    manifest = compiled.Manifest(MODULES, sources, compiled.digest_of(before[name] for name in sources), recipe)
    compiled.MANIFEST.write_text(json.dumps(manifest._asdict(), indent=1))


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only check that mypyc accepts the source")
    options = parser.parse_args()
    os.chdir(compiled.ROOT)
    WORK.mkdir(parents=True, exist_ok=True)
    with (WORK / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if options.check:
            translate()
        else:
            build()


if __name__ == "__main__":
    main()
