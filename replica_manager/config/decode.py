"""Converts parsed TOML values to a `Config` field by field, so that every invalid field is reported.

`msgspec.convert` stops at the first error, so it is called with one value at a time. An invalid or missing value is
replaced by a placeholder and tainted in the report, which suppresses follow-up errors from later rules.
"""

import types
import typing
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Meta
from msgspec.structs import FieldInfo

from images.typed_text import hidden_character
from replica_manager.config.findings import Report, closest, did_you_mean, escaped, has_url_password
from replica_manager.config.positions import KeyPath
from replica_manager.config.schema import Config
lazy from replica_manager.config.hints import value_hint

_STAND_INS: Mapping[type, Any] = {str: "unnamed", int: -1}
_VALUE_CHARACTERS_MAX = 60
_VARIABLE_TABLES = ("environment", "secret_environment", "build_args")
"""A message does not quote their values, which may be passwords."""
_REMOVED_KEYS: Mapping[KeyPath, str] = {("cell", "speak_at_most"): "rename it to `max_protocol_version`"}
"""The upgrade step for each key that a file of release 0.5.0 may have, and that this release lacks."""
ELEMENTS_MAX = 1000
"""Some rules compare all pairs of a list's elements."""
READABLE_BOUND = 1 << 53
"""Messages omit upper bounds above this. Such bounds only prevent overflow and mean nothing to an operator."""


def decode(values: Mapping[str, Any], report: Report) -> Config:
    """Return `values` as a configuration, with placeholders for invalid values. Errors go to `report`."""
    return decode_as(Config, values, report)


def decode_as[Section: msgspec.Struct](document: type[Section], values: Mapping[str, Any], report: Report) -> Section:
    """Like `decode`, for a file whose schema class is `document`."""
    report.document = document
    return _decode_section(document, values, (), report)


@cache
def section_fields(section: type[msgspec.Struct]) -> Sequence[FieldInfo]:
    """Return the fields of `section` that a file may set. That excludes the `Path` field, which the loader sets."""
    return tuple(field for field in msgspec.structs.fields(section) if field.type is not Path)


def section_type(field: FieldInfo) -> tuple[type[msgspec.Struct] | None, bool]:
    """Return the section class of `field` (`None` for a plain value), and whether the field is a list of sections."""
    origin = typing.get_origin(field.type)
    inner = typing.get_args(field.type)[0] if origin in (list, types.UnionType) else field.type
    if isinstance(inner, type) and issubclass(inner, msgspec.Struct):
        return inner, origin is list
    return None, False


def describe_type(wanted: Any) -> str:
    """Describe the values that a field accepts, for messages and the configuration reference."""
    base, meta = _strip_meta(wanted)
    origin, arguments = typing.get_origin(base), typing.get_args(base)
    if origin is typing.Literal:
        return "one of " + ", ".join(f"`{choice}`" for choice in arguments)
    if origin is list and typing.get_origin(arguments[0]) is list:
        return "a list of lists of strings"
    if origin is list:
        return "a list of integers" if _strip_meta(arguments[0])[0] is int else "a list of strings"
    if origin is dict:
        return "a table"
    if origin in (types.UnionType, typing.Union):
        return describe_type(arguments[0])
    words = {int: "an integer", float: "a number", str: "a string", bool: "true or false"}[base]
    if meta is None:
        return words
    if meta.description is not None:
        return f"{words} of {meta.description}"
    lowest = meta.ge if meta.ge is not None else meta.gt
    highest = meta.le if meta.le is not None else meta.lt
    if highest is not None and highest > READABLE_BOUND:
        return f"{words} from {lowest}"
    return f"{words} from {lowest} to {highest}"


def _strip_meta(wanted: Any) -> tuple[Any, Meta | None]:
    if typing.get_origin(wanted) is typing.Annotated:
        base, *rest = typing.get_args(wanted)
        return base, rest[0]
    return wanted, None


def _decode_section[Section: msgspec.Struct](
    section: type[Section], values: Any, path: KeyPath, report: Report
) -> Section:
    if not isinstance(values, dict):
        header = f"[[{_dotted(path)}]]" if isinstance(path[-1], int) else f"[{_dotted(path)}]"
        found = "double brackets" if _is_list_of_tables(values) else _show(values)
        report.error(path, f"expected a section, found {found}", f"write {header} on a line of its own")
        report.taint(path)
        values = {}
    fields = section_fields(section)
    _report_unknown(values, [field.name for field in fields], path, report)
    decoded = {field.name: _decode_field(field, values, path, report) for field in fields}
    return section(**{name: value for name, value in decoded.items() if value is not msgspec.UNSET})


def _decode_field(field: FieldInfo, values: Mapping[str, Any], parent: KeyPath, report: Report) -> Any:
    """Return the value of one field, or `UNSET` to use its default."""
    section, is_list = section_type(field)
    path = (*parent, field.name)
    if field.name not in values:
        return _missing(field, section, path, report)
    value = values[field.name]
    if isinstance(value, list) and len(value) > ELEMENTS_MAX:
        report.error(path, f"has {len(value)} elements, but at most {ELEMENTS_MAX} are allowed")
        report.taint(path)
        return _stand_in(field)
    if section is not None:
        return _decode_list(section, value, path, report) if is_list else _decode_section(section, value, path, report)
    try:
        return msgspec.convert(value, field.type, strict=True)
    except msgspec.ValidationError:
        _report_wrong(field.type, value, path, report)
        report.taint(path)
        return _stand_in(field)


def _report_wrong(wanted: Any, value: Any, path: KeyPath, report: Report) -> None:
    """Report an invalid value. For a table or a list with constrained elements, report each invalid element."""
    origin, arguments = typing.get_origin(wanted), typing.get_args(wanted)
    if report.is_full:
        return
    if origin is dict and isinstance(value, dict):
        elements = [(key, *pair) for key, item in value.items() for pair in zip(arguments, (key, item), strict=True)]
    elif origin is list and isinstance(value, list) and arguments[0] is not str:
        elements = [(index, arguments[0], item) for index, item in enumerate(value)]
    else:
        hint = value_hint(str(path[-1]), wanted, value)
        is_variable = any(key in _VARIABLE_TABLES for key in path)
        found = "" if is_variable else f", found {_show(value)}"
        report.error(path, f"expected {describe_type(wanted)}{found}", hint)
        return
    for key, element_type, element in elements:
        try:
            msgspec.convert(element, element_type, strict=True)
        except msgspec.ValidationError:
            _report_wrong(element_type, element, (*path, key), report)


def _decode_list[Section: msgspec.Struct](
    section: type[Section], value: Any, path: KeyPath, report: Report
) -> list[Section]:
    if not isinstance(value, list):
        report.error(path, f"expected one section per {path[-1]}", f"write [[{_dotted(path)}]] with double brackets")
        report.taint(path)
        return []
    return [_decode_section(section, element, (*path, index), report) for index, element in enumerate(value)]


def _missing(field: FieldInfo, section: type[msgspec.Struct] | None, path: KeyPath, report: Report) -> Any:
    if not field.required:
        return msgspec.UNSET
    what = f"section [{field.name}]" if section is not None else f"`{field.name}`"
    words = "" if section is not None else f"it takes {describe_type(field.type)}"
    report.error(path, f"{what} is missing", words)
    report.taint(path)
    if section is not None:
        # `path` is tainted, so the section's required fields are not reported as missing too.
        return _decode_section(section, {}, path, report)
    return _stand_in(field)


def _stand_in(field: FieldInfo) -> Any:
    if not field.required:
        return msgspec.UNSET
    wanted, _ = _strip_meta(field.type)
    if typing.get_origin(wanted) is typing.Literal:
        return typing.get_args(wanted)[0]
    return [] if typing.get_origin(wanted) is list else _STAND_INS[wanted]


def _report_unknown(values: Mapping[str, Any], known: Sequence[str], path: KeyPath, report: Report) -> None:
    absent = [name for name in known if name not in values]
    for name in values:
        if name in known or report.is_full:
            continue
        is_section = isinstance(values[name], dict) or _is_list_of_tables(values[name])
        homes = [home for home in _homes_of(name, report.document or Config) if home != _section_name(path)]
        meant = "" if homes else closest(name, known)
        hint = "it belongs " + " or ".join(homes) if homes else did_you_mean(name, [meant] if meant in absent else [])
        hint = _REMOVED_KEYS.get((*path, name), hint)
        if hidden := hidden_character(name):
            hint = f"the name contains the character {hidden}"
        report.error((*path, name), f"unknown {'section' if is_section else 'key'} `{name}`", hint)
        if meant in absent and closest(name, [meant], cutoff=0.8):
            report.taint((*path, meant))  # the operator meant to override this default


def _is_list_of_tables(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(element, dict) for element in value)


def _homes_of(name: str, document: type[msgspec.Struct]) -> list[str]:
    """Return the sections that have a key called `name`, as phrases for a hint."""
    homes = []
    for field in section_fields(document):
        section, is_list = section_type(field)
        if section is None:
            if field.name == name:
                homes.append(_section_name(()))
        elif name in section.__struct_fields__:
            homes.append(_section_name((field.name, 0) if is_list else (field.name,)))
    return homes


def _section_name(path: KeyPath) -> str:
    if not path:
        return "at the top of the file, above the first section"
    return f"in [[{_dotted(path)}]]" if len(path) > 1 else f"in [{path[0]}]"


def _dotted(path: KeyPath) -> str:
    return ".".join(key for key in path if isinstance(key, str))


def _show(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, dict):
        return "a section"
    if has_url_password(str(value)):
        return "a value with a password"
    text = f'"{value}"' if isinstance(value, str) else str(value)
    text = escaped(text[: _VALUE_CHARACTERS_MAX + 1])
    return text if len(text) <= _VALUE_CHARACTERS_MAX else text[:_VALUE_CHARACTERS_MAX] + "…"
