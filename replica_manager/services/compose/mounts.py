"""Converts the volumes, secrets and configs of the application and its jobs into `state` and `[[file]]`."""

import posixpath
import re
import shlex
from collections.abc import Iterable
from functools import lru_cache
from pathlib import PurePosixPath
from typing import Any, Final

from images.services.schema import GuestPath
from images.services.secrets import SECRETS_DIRECTORY_NAME
from replica_manager.services.compose.draft import Draft, checked
from replica_manager.services.compose.forms import command_of, is_true, text
from replica_manager.services.compose.limits import MOUNTS_MAX
from replica_manager.services.compose.notes import Refusal
from replica_manager.services.compose.roles import dockerfile_of

Mount = dict[str, Any]

_SCRATCH: Final = ("/tmp", "/var/tmp", "/run", "/var/run", "/dev/shm")  # noqa: S108 - in the guest
_DATA_FILE: Final = re.compile(r"\.(db3?|sqlite3?)$")
_CODE_FILE: Final = re.compile(r"\.(py|php|rb|ru|[mc]?js|ts|pl|psgi|jar|war)$|^(package\.json|Gemfile)$")
_SETTINGS_FILE: Final = re.compile(
    r"(\.(conf|cfg|cnf|ini|toml|ya?ml|json|xml|env|properties|sh|html|pem|crt|key|htaccess)|htpasswd)$"
)
_UNUSED_FILE: Final = re.compile(r"^(\.git(keep|ignore)|\.keep|\.DS_Store|README(\.\w+)?)$|\.(example|sample|dist)$")
_DATA_DIRECTORY: Final = re.compile(r"(?i)upload|media|data|storage|files|attachment|content")


def is_within(path: str, *directories: str) -> bool:
    parts = _parts(path)
    return any(parts[: len(outer)] == outer for outer in map(_parts, directories))


@lru_cache(maxsize=8 * MOUNTS_MAX)
def _parts(path: str) -> tuple[str, ...]:
    return PurePosixPath(path).parts


def convert_mounts(draft: Draft, names: list[str]) -> None:
    """Convert the mounts of the services `names`, which share one file system in the cell."""
    # For each target, one mount and its service. A writable mount takes the place of a read-only one.
    mounts: dict[str, tuple[str, Mount]] = {}
    for name in names:
        for mount in _mounts_of(draft, name):
            owner, other = mounts.setdefault(mount["target"], (name, mount))
            if other["source"] != mount["source"]:
                problem = f"{owner} mounts something else at {mount['target']}; mount the same, or use another path"
                draft.notes.add("refused", name, "volumes", problem)
            elif other["read_only"] and not mount["read_only"]:
                mounts[mount["target"]] = name, mount
    if len(mounts) > MOUNTS_MAX:
        draft.notes.add(
            "refused", draft.application, "volumes", f"has more than {MOUNTS_MAX} mounts; mount their parents"
        )
        return
    application_targets = {
        mount["target"] for name in names if name not in draft.daemons for mount in _mounts_of(draft, name)
    }
    kept: list[tuple[str, Mount]] = []
    programs = "".join(f"\0{path}" for name in names for path in _programs_of(draft.project.services[name]))
    for target, (name, mount) in sorted(mounts.items()):
        with draft.notes.at(name, f"volumes: {target}"):
            same_source = [
                other for _, other in mounts.values() if other["source"] and _origin(other) == _origin(mount)
            ]
            if mount in same_source[1:] and not all(twin["read_only"] for twin in same_source):
                raise Refusal(f"is also mounted at {same_source[0]['target']}; use one path everywhere")
            if reason := _convert(draft, name, mount | {"is_run": f"\0{target}/" in programs}):
                draft.notes.add("dropped", name, f"volumes: {target}", reason)
                continue
            if target not in application_targets:
                problem = f"a daemon sees the files of {draft.application}, which lacks this mount; "
                raise Refusal(problem + "give both the same mount at the same path, or remove it")
            kept.append((name, mount))
            if mount["type"] == "bind" and draft.project.files.is_directory(mount["source"]):
                _hide_image_files(draft, name, target, [other for _, other in mounts.values()])
    for name, mount in kept:
        _report_sharing(draft, name, mount, [other for _, other in kept])
    for name in names:
        for key in ("secrets", "configs"):
            for grant in draft.take(name, key, {}).values():
                with draft.notes.at(name, f"{key}: {grant['source']}"):
                    _convert_grant(draft, key, grant)


def _programs_of(service: dict[str, Any]) -> list[str]:
    """Return the paths of the program and of the scripts that a service's command names."""
    words = " ".join(command_of(service)).split()
    scripts = (word for word in words if word.endswith(".sh") or _CODE_FILE.search(word))
    named = {*(word for word in words[:1] if "/" in word), *scripts}
    return [posixpath.normpath(posixpath.join(service.get("working_dir", ""), word)) for word in named]


def _origin(mount: Mount) -> tuple[str, str]:
    return mount["source"], mount.get("subpath", "")


def _report_sharing(draft: Draft, name: str, mount: Mount, mounts: list[Mount]) -> None:
    """Warn if a mount shares its files with another mount or with the outside. In a cell, each is a separate copy."""
    key, origin = f"volumes: {mount['target']}", PurePosixPath(*_origin(mount))
    volume = draft.project.resources["volumes"].get(mount["source"], {})
    if volume.get("driver_opts") or volume.get("driver") not in (None, "local"):  # The options may have a password.
        advice = "becomes a copy in the cell, without its `driver` and `driver_opts`; nothing outside shares its files"
        draft.notes.add("check", name, key, advice)
    for other in mounts:
        outer = posixpath.join(*_origin(other))
        is_below = is_within(str(origin), outer) and _parts(outer) != origin.parts
        if other["source"] and is_below and not (mount["read_only"] and other["read_only"]):
            alias = posixpath.join(other["target"], origin.relative_to(outer))
            if alias != mount["target"]:
                advice = f"no longer shares its files with {alias}; the application must use only one of these paths"
                draft.notes.add("check", name, key, advice)


def _mounts_of(draft: Draft, name: str) -> list[Mount]:
    mounts: dict[str, Mount] = {}
    for other in (entry.partition(":")[0] for entry in draft.take(name, "volumes_from", [])):
        if other not in draft.project.services:
            draft.notes.add("refused", name, "volumes_from", "names no service; list the mounts under `volumes`")
        mounts |= draft.project.services.get(other, {}).get("volumes", {})
    for target in (posixpath.normpath(entry.partition(":")[0]) for entry in draft.take(name, "tmpfs", [])):
        mounts[target] = {"type": "tmpfs", "source": "", "target": target, "read_only": False}
    return [_as_bind(draft, mount) for mount in (mounts | draft.take(name, "volumes", {})).values()]


def _as_bind(draft: Draft, mount: Mount) -> Mount:
    """Return the mount, as a bind mount if its volume stands for a directory of the host that has files.

    An empty directory stays a volume, because Docker fills it from the image.
    """
    options = draft.project.resources["volumes"].get(mount["source"], {}).get("driver_opts") or {}
    flags, device = set(str(options.get("o")).split(",")), str(options.get("device"))
    if not (flags & {"bind", "rbind"} and device.startswith("/") and draft.project.files.names(device)):
        return mount
    source = posixpath.normpath(f"{device}/{mount.get('subpath', '')}")
    return mount | {"type": "bind", "source": source, "subpath": "", "read_only": mount["read_only"] or "ro" in flags}


def _convert(draft: Draft, name: str, mount: Mount) -> str:
    """Convert one mount, or return why it is dropped. Its key `is_run` says that a command names a program in it."""
    source, target = mount["source"], mount["target"]
    if target in ("/etc/localtime", "/etc/timezone"):
        return "replicas do not follow the host; set TZ in [environment]"
    is_device = is_within(source, "/dev", "/proc", "/sys") and source not in _SCRATCH
    if is_device or source.endswith(".sock") or source == "/":
        raise Refusal("a domain cannot use the host's sockets or devices; remove it if the application runs without")
    if mount["type"] not in ("bind", "volume", "tmpfs"):
        raise Refusal("only the types bind, volume and tmpfs are supported; copy the files in the Dockerfile")
    is_input = mount["type"] == "bind" and mount.get("read_only")
    if is_within(target, "/run/secrets") and draft.project.files.is_file(source):
        _add_file(draft, target, source)
    elif target in (*_SCRATCH, "/var/log") or (is_within(target, *_SCRATCH) and not source):
        if target not in (*_SCRATCH, "/var/log"):
            _add_directory(draft, "writable", target)
        return "logs and temporary files are not replicated or imported"
    elif is_within(target, *_SCRATCH):
        raise Refusal("this directory is empty whenever a domain starts; use a path such as /data, or remove the mount")
    elif mount["type"] == "volume" and posixpath.basename(target) in ("node_modules", ".venv", "vendor", "bundle"):
        return "the libraries come from the image"
    elif not is_input and (posixpath.basename(target) in ("log", "logs") or is_within(target, "/var/log")):
        if is_within(target, *draft.description.get("state", [])):
            draft.append("state_exclude", checked(target, GuestPath))
        is_file = draft.project.files.is_file(source)
        _add_directory(draft, "writable", posixpath.dirname(target) if is_file else target)
        return "logs are not replicated or imported"
    elif mount["type"] == "bind":
        return _convert_bind(draft, name, mount)
    else:
        _add_state(draft, name, mount)
    return ""


def _add_directory(draft: Draft, key: str, path: str) -> None:
    draft.description["container"].setdefault(key, []).append(checked(path, GuestPath, "the path"))


def _hide_image_files(draft: Draft, name: str, target: str, mounts: list[Mount]) -> None:
    """If a bind mount became a `[[file]]`, empty the image's directory there, as the mount would have hidden it."""
    is_copied = any(file["path"] == target for file in draft.description.get("file", []))
    if is_copied and any(mount["type"] == "volume" and is_within(mount["target"], target) for mount in mounts):
        advice = "also keeps the image's files, which a volume below it needs; remove any others with a [[step]]"
        draft.notes.add("check", name, f"volumes: {target}", advice)
    elif is_copied:
        _add_directory(draft, "emptied", target)


def _convert_bind(draft: Draft, name: str, mount: Mount) -> str:
    """Convert a bind mount into code, a `[[file]]` or state, to judge by its files. Return why it is dropped, if so."""
    source, target, files = mount["source"], mount["target"], draft.project.files
    names, key = files.names(source), f"volumes: {target}"
    context = draft.project.services[draft.application].get("build", {}).get("context")
    has_code = any(map(_CODE_FILE.search, names)) and not _DATA_DIRECTORY.search(posixpath.basename(target))
    if source == context or is_within(draft.site, source) or (has_code and context and is_within(source, context)):
        return _convert_code(draft, name, mount)
    if files.is_file(source) and (mount["read_only"] or not _DATA_FILE.search(target)):
        _add_file(draft, target, source)
        if not mount["read_only"]:
            draft.notes.add(
                "check", name, key, "is copied into the image; if the application changes it, add it to `state`"
            )
    elif not files.is_directory(source) and (
        mount["read_only"] or _SETTINGS_FILE.search(target) or _CODE_FILE.search(target)
    ):
        raise Refusal(f"there is no {source}; create it, or remove the mount")
    elif mount["read_only"]:
        if not names:
            return f"{source} is empty or cannot be read"
        _add_file(draft, target, source)
    else:
        _add_state(draft, name, mount)
        used = [file for file in names if not _UNUSED_FILE.search(file)]
        settings = [file for file in used if _is_setting(draft, mount, file)]
        if (
            has_code or (names and mount["is_run"]) or (settings and settings == used)
        ):  # The build's first start needs them.
            _add_file(draft, target, source)
            advice = "is state, so a new image does not change its files; if it is only read, mount it with `:ro`"
            draft.notes.add("check", name, key, advice)
        elif settings:
            advice = f"is not copied; if the first start needs a file such as {settings[0]}, add a [[file]]"
            draft.notes.add("check", name, key, advice)
    return ""


def _is_setting(draft: Draft, mount: Mount, name: str) -> bool:
    is_likely = name == "config" or (is_within(mount["target"], "/etc") and not _DATA_FILE.search(name))
    return bool(_SETTINGS_FILE.search(name)) or (is_likely and draft.project.files.is_file(f"{mount['source']}/{name}"))


def _convert_code(draft: Draft, name: str, mount: Mount) -> str:
    """Convert a mount of the application's source, with which developers avoid rebuilding the image."""
    source, target, service = mount["source"], mount["target"], draft.project.services[draft.application]
    is_context = source == service.get("build", {}).get("context")
    copies_all = r"""(?im)^[ \t]*(COPY|ADD)\s+(--(?!from)\S+\s+)*(\[\s*")?\./?["\s]"""
    is_copied = is_context and re.search(copies_all, dockerfile_of(draft.project, service))
    if not is_copied:
        if is_within(draft.site, source):
            raise Refusal(f"would copy the new site and its secrets into the image; name a directory outside {source}")
        _add_file(draft, target, source)
    if not mount["read_only"]:
        advice = "is taken to be code; add what the application writes there to `state`, and to `spare service import`"
        draft.notes.add("check", name, f"volumes: {target}", advice)
        for file in filter(_DATA_FILE.search, draft.project.files.names(source)):
            _add_state(draft, name, mount | {"source": f"{source}/{file}", "target": f"{target}/{file}"})
    return "the Dockerfile copies these files" if is_copied else ""


def _add_file(draft: Draft, target: str, source: str) -> None:
    draft.append("file", {"path": checked(target, GuestPath, "the path"), "source": draft.relative(source)})


def _add_state(draft: Draft, name: str, mount: Mount) -> None:
    target = checked(mount["target"], GuestPath, "the path")
    is_nested = is_within(target, *draft.description.get("state", []))
    if (is_nested or mount["type"] != "volume") and not _DATA_FILE.search(target):
        _add_directory(draft, "writable", target)  # Only a volume has its owner from the image.
    if not is_nested:
        draft.append("state", target)
    if mount["type"] != "tmpfs":
        draft.copies[target] = name


def add_image_volumes(draft: Draft, volumes: list[str], declared: Iterable[str]) -> None:
    """Add the outermost of the `declared` volumes. Docker has kept their data even if the compose file omits them."""
    mounts, state = draft.project.services[draft.application].get("volumes", {}), draft.description.get("state", [])
    for volume in volumes:
        writable = [*state, *(other for other in declared if other != volume)]
        # As state, a read-only mount would keep its old files when a new image has changed them.
        is_read_only = mounts.get(volume, {}).get("read_only") and not any(is_within(path, volume) for path in writable)
        if is_read_only or posixpath.basename(volume) in ("log", "logs"):
            draft.append("state_exclude", volume)
        else:
            draft.copies.setdefault(volume, draft.application)


def add_file_imports(draft: Draft) -> None:
    """Name the commands that move the files. A copy of a directory includes its own service's mounts below it."""
    for target, name in sorted(draft.copies.items()):
        # Of the directories that contain `target`, `top` is the outermost, and `above` is the nearest copied one.
        top = min(path for path in (*draft.copies, *draft.description.get("state", [])) if is_within(target, path))
        copy = f"old-data/{top.strip('/').replace('/', '-')}"
        above = max((path for path in draft.copies if path != target and is_within(target, path)), default="")
        if target == top:
            _add_copy(draft, name, target, copy)
            draft.imports.extend(["--files", f"{target}={copy}"])
        elif draft.copies.get(above) != name:
            advice = f"the commands below may miss its files; copy them too, and import them as a part of {top}"
            draft.notes.add("check", name, f"volumes: {target}", advice)


def _add_copy(draft: Draft, name: str, target: str, copy: str) -> None:
    """Note the command that copies a path out of its container. An SQLite file needs its log and journal too.

    Unless SQLite was closed, its last commits are in the log, or the journal must undo a partial one.
    """
    for suffix in ("", "-wal", "-journal") if _DATA_FILE.search(target) else ("",):
        command = shlex.join(["cp", "--archive", f"{name}:{target}{suffix}", copy + suffix])
        draft.notes.add("data", name, target, f"{command} || true  # it need not exist" if suffix else command)


def granted_content(draft: Draft, key: str, source: str) -> bytes:
    """Return the content of one of the project's `secrets` or `configs`."""
    resource = draft.project.resources[key].get(source)
    if resource is None:
        raise Refusal(f"is not defined; add it to the top-level `{key}`")
    if "file" in resource and not is_true(resource.get("external")):
        return draft.project.files.read(resource["file"])
    if "content" in resource:
        return text(resource["content"]).encode()
    if "environment" in resource:
        raise Refusal(f"needs the variable {resource['environment']}; set it in .env or in the shell")
    raise Refusal("only Docker has its content; write that into a file, and name it with `file`")


def _convert_grant(draft: Draft, key: str, grant: dict[str, Any]) -> None:
    content = granted_content(draft, key, grant["source"])
    file = {"path": checked(grant["target"], GuestPath, "the target")}
    if (file["path"], grant["source"]) in draft.used:
        return  # A job has it too.
    draft.used.add((file["path"], grant["source"]))
    if key == "configs" and (path := draft.project.resources[key][grant["source"]].get("file")):
        file["source"] = draft.relative(path)
    else:  # A config's inline content may have passwords in any syntax.
        file["source"] = f"{SECRETS_DIRECTORY_NAME}/{draft.passwords.add_file(grant['source'], content)}"
    mode = str(grant.get("mode", ""))
    if re.fullmatch("0[0-7]*|[1-9][0-9]*", mode) and int(mode, 8 if mode[0] == "0" else 10) & 0o111:
        file["mode"] = "0755"
    if grant.keys() & {"uid", "gid", "mode"}:
        draft.notes.add("dropped", draft.application, f"{key}: uid, gid, mode", "all of its users can read the file")
    draft.append("file", file)
