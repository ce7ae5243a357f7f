"""Recognizes passwords, and moves them from variables and commands into secret files.

A password is recognized by the name of its variable or option, by its place in a URL, by looking random, or because
the project uses the same text as a password elsewhere. In doubt, a value becomes a secret, which does no harm. So does
whatever the project keeps out of its compose files, in `.env` or the shell, unless it is plainly a setting.
"""

import re
import shlex
from collections.abc import Iterator
from typing import Final
from urllib.parse import unquote

from replica_manager.services.compose.forms import command_of, script_index
from replica_manager.services.compose.limits import require_few
from replica_manager.services.compose.notes import Refusal
from replica_manager.services.compose.project import Project

_SECRET_NAME: Final = re.compile(
    r"(?i)passw|passphrase|secret|token|credential|authorization|webhook|cookie$|auth$"
    r"|(?:(?<!by)pass|pwd|pw|keys?|salt|pepper|dsn|hash|jwt|(?<![a-z])pin)(?![a-z])"
)
_CERTAIN_NAME: Final = re.compile(
    r"(?i)(?!.*public).*(pass(w|phrase|word|wd)?|pwd|secret|token|(secret|api)_?key(_base)?)$"
)
"""Unlike a name such as TOKEN_TYPE, these justify a refusal, and a search for their value in other places."""
_SWITCH: Final = re.compile(r"(?i)|true|false|yes|no|on|off|none|null|[01]")
_SETTING_NAME: Final = re.compile(
    r"(?i)(.*_)?((python|class)?path|dir|directory|home|pwd|(pg)?(host|port|user|database)|(host|user|db)?name|db|env"
    r"|environment|image|tag|version|module|app|queues?|level|tz|lang|locale|[ug]id|puid|pgid)|lc_.*"
)
"""The build and the checks read such variables, and their values occur in many other places."""
_VALUE: Final = r"""(?:"([^"]*)"|'([^']*)'|([^\s;&|"',]+))"""
_NAME: Final = re.compile(r"""(?<![\w./-])(?=(--[\w.-]++ ++(?!-)|[\w.-]++(?: ?= ?|["']: *|: +)))""")
"""Group 1 is what precedes the value in `--name VALUE`, `name=VALUE` and `name: VALUE`."""
_NAMED_VALUE: Final = re.compile(_VALUE)
_PATH_NAME: Final = re.compile(r"(?i)(file|path|dir)\W*$")
_PLACED: Final = (
    re.compile(r"://[^\s/:]*:(?![0-9]+/)(?:(\S+)@|\S*)"),
    re.compile(r"://(\w{16,})@"),
    re.compile(r":([^\s:]+)@(?:tcp|unix)\("),
    re.compile(r"\bBearer +([\w.+/=-]+)"),
    re.compile(rf"\b(?:mysql|mariadb)[\w-]{{0,64}} (?:(?:[^;&|]* )?-p{_VALUE}|[^;&|]*)"),
    re.compile(rf"\b(?:redis|valkey)-cli (?:(?:[^;&|]* )?-a +{_VALUE}|[^;&|]*)"),
    re.compile(r"""\bcurl (?:(?:[^;&|]* )?(?:-u|--user) +["']?[^\s:]+:([^\s"']+)|[^;&|]*)"""),
)
"""The places of passwords in URLs, DSNs, headers and clients' options. The last group that matches is the password.

An alternative without a group skips text that has no password, so that it is not searched again from each position.
"""
_RANDOM: Final = re.compile(r"(?<![A-Za-z0-9+])(?=[A-Za-z+]*+[0-9])[A-Za-z0-9+]{24}|PRIVATE KEY")
_DISTINCTIVE_CHARACTERS_MIN: Final = 6
_IN_SCRIPT_MAX: Final = 200


def is_secret(name: str, value: str) -> bool:
    """Return whether a variable or an option is a password, to judge by its name."""
    is_path = _PATH_NAME.search(name) and "/" in value
    return bool(_SECRET_NAME.search(name)) and not is_path and not _SWITCH.fullmatch(value)


def _is_setting(name: str, value: str) -> bool:
    return bool(_SETTING_NAME.fullmatch(name) or _SWITCH.fullmatch(value) or re.fullmatch(r"[0-9]{1,3}|\s+", value))


def _pattern(text: str) -> str:
    """Return a regular expression for a text. A short one must not be part of a word, where it occurs by chance."""
    return re.escape(text) if len(text) >= _DISTINCTIVE_CHARACTERS_MIN else rf"(?<![^\W_]){re.escape(text)}(?![^\W_])"


def _embedded(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each password that its name or its place in `text` reveals."""
    for found in (*_named(text), *(match for pattern in _PLACED for match in pattern.finditer(text))):
        if found.lastindex and found[found.lastindex]:
            yield found.span(found.lastindex)


def _named(text: str) -> Iterator[re.Match[str]]:
    """Yield the values that have the name of a password. In `pw=pw=pw=x`, the later ones are part of the first."""
    ends = {True: 0, False: 0}  # by whether the name is that of a path, whose value may be no password but contain one
    for name in _NAME.finditer(text):
        if not _SECRET_NAME.search(name[1]) or name.end(1) < ends[is_path := bool(_PATH_NAME.search(name[1]))]:
            continue
        if found := _NAMED_VALUE.match(text, name.end(1)):
            ends[is_path] = found.end(3)  # Only a value without quotes has this group.
            if is_secret(name[1], found[found.lastindex or 0]):
                yield found


class Passwords:
    """The secrets of the new site."""

    def __init__(self, project: Project) -> None:
        self.files: dict[str, bytes] = {}
        self.variables: dict[str, str] = {}
        """The file of each secret variable that all programs share."""
        self.has_added_shell = False
        """Whether a command now starts through `sh`, which may drop variables with a dot or a hyphen."""
        # Collect the project's passwords, so that they are also found where nothing else reveals them.
        pairs, names = set(project.substituted), [project.name, *project.services]
        for service in project.services.values():
            pairs |= {*service["environment"].items(), ("", " ".join(command_of(service)))}
            names.append(service.get("image", ""))
        known = {value for name, value in pairs if _CERTAIN_NAME.match(name) and name not in ("PWD", "OLDPWD")}
        known |= {unquote(value[start:end]) for _, value in pairs for start, end in _embedded(value)}
        names += [
            value for name, value in pairs if re.search("(?i)(user|name|db|database)$", name) and ":" not in value
        ]
        # A password such as `postgres` is also the name of other things, so it is recognized only by its place.
        public = " ".join([*names, "password secrets example"])
        known = {text for text in known if len(text) >= _DISTINCTIVE_CHARACTERS_MIN and text not in public}
        self._known = sorted(known, key=lambda password: (-len(password), password))
        self._supplied = {pair for pair in project.supplied if not _is_setting(*pair)}
        inserted = {value for _, value in self._supplied & project.substituted if value not in public}
        self._searched = sorted(known | inserted)

    @property
    def count(self) -> int:
        """The number of passwords that are searched for in each value."""
        return len(self._searched)

    def is_in(self, name: str, value: str) -> bool:
        """Return whether a value has a password, or a text that the project keeps out of its compose files."""
        is_named = _CERTAIN_NAME.match(name) and is_secret(name, value)
        return bool(is_named or (name, value) in self._supplied or self._spans(value))

    def should_hide(self, name: str, value: str) -> bool:
        """Return whether a value has a password, or looks like one."""
        return is_secret(name, value) or self.is_in(name, value) or bool(_RANDOM.search(value))

    def redact(self, text: str) -> str:
        for password in self._known:
            text = text.replace(password, "***")
        return text

    def add_file(self, name: str, content: bytes) -> str:
        """Add a secret file, and return its name, which resembles `name`."""
        stem = re.sub(r"[^a-z0-9]+", "_", name.lower()).lstrip("_0123456789")[:32] or "secret"
        chosen, count = stem, 1
        while chosen in self.files or chosen == "gateway":
            count += 1
            chosen = f"{stem[:26]}_{count}"
        self.files[chosen] = content
        return chosen

    def add_value(self, name: str, value: str) -> str:
        """Like `add_file`, for the value of a variable."""
        if re.search("[\0\ud800-\udfff]", value) or not value.strip("\r\n"):
            raise Refusal("a secret variable must be text without NUL; pass this one as a file, under `secrets`")
        return self.add_file(name, f"{value}\n".encode())

    def add_variable(self, name: str, value: str) -> None:
        self.variables[name] = self.add_value(name, value)

    def hide_in_command(self, words: list[str]) -> list[str]:
        """Return a command with the same effect, in which a shell takes the passwords from secret variables."""
        # A command that ends in `sh -c SCRIPT` needs no further shell, if only the script has passwords.
        if (index := script_index(words)) == len(words) - 1 and self.hide_in_command(words[:index]) == words[:index]:
            return [*words[:index], self._hide_in_script(words[index])]
        quoted = []
        for before, word in zip(["", *words], words, strict=False):
            is_value = re.fullmatch(r"--?[\w.-]+", before) and not word.startswith("-") and is_secret(before, word)
            quoted.append(f'"{self._reference(word)}"' if is_value or self._spans(word) else shlex.quote(word))
        if " ".join(quoted) == shlex.join(words):
            return words
        self.has_added_shell = True
        return ["sh", "-c", f"exec {' '.join(quoted)}"]

    def _hide_in_script(self, script: str) -> str:
        result, position = "", 0
        require_few(spans := self._spans(script), _IN_SCRIPT_MAX, "passwords")
        for start, end in spans:
            password, quote = script[start:end], _open_quote(script[:start])
            if re.fullmatch(r"\$\w+|\$\{\w+\}|(\$\(|`).*", password):
                continue
            special = {"'": "'", '"': '"$`\\', "": "'\"$`\\ \n;&|<>()"}[quote]
            if set(password) & set(special) or re.search(r"<<|`|\$\(|(^|\s)#", script[:start]):
                raise Refusal("has a password that cannot be moved safely; put it into `environment`, and write $$NAME")
            result += f'{script[position:start]}{quote}"{self._reference(password)}"{quote}'
            position = end
        return result + script[position:]

    def _reference(self, value: str) -> str:
        """Store a password as a new secret variable, and return `$NAME` for it."""
        name = f"COMMAND_SECRET_{sum(variable.startswith('COMMAND_SECRET_') for variable in self.variables) + 1}"
        self.add_variable(name, value)
        return f"${name}"

    def _spans(self, text: str) -> list[tuple[int, int]]:
        """Return the places of the passwords in `text`, in order and without overlaps."""
        present = [password for password in self._searched if password in text]
        known = [found.span() for password in present for found in re.finditer(_pattern(password), text)]
        spans: list[tuple[int, int]] = []
        for start, end in sorted([*known, *_embedded(text)]):
            if spans and start < spans[-1][1]:
                spans[-1] = spans[-1][0], max(end, spans[-1][1])
            else:
                spans.append((start, end))
        return spans


def _open_quote(script: str) -> str:
    """Return the quote that is open at the end of a shell script, if any."""
    return re.sub(r"""(?s)\A(?:\\.?|'[^']*'|"(?:\\.|[^"\\])*"|[^'"\\])*""", "", script)[:1]
