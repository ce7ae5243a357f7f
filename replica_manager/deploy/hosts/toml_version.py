"""Finds the syntax that TOML 1.1 has added. Ansible's modules and members of 0.5.0 read only TOML 1.0."""

import re

from replica_manager.deploy.errors import DeployError

_TOKEN = re.compile(
    r'"""(?:[^"\\]|\\.|"(?!""))*+"{3,5}'
    r"|'''(?:[^']|'(?!''))*+'{3,5}"
    r'|"(?:[^"\\]|\\.)*+"'
    r"|'[^']*+'"
    r"|#[^\n]*+"
    r"|,[ \t]*+(?=\})"
    r"|[][{}\n]",
    re.DOTALL,
)


def require_toml_1_0(text: str) -> None:
    """Refuse a valid cell file that needs TOML 1.1. Its new form of times is left out, because no key takes a time.

    Raises:
        DeployError: with the line to change.
    """
    brackets: list[str] = []
    for found in _TOKEN.finditer(text):
        word, remedy = found[0], ""
        if word in ("[", "{"):
            brackets.append(word)
        elif word in ("]", "}"):
            brackets.pop()
        elif word == "\n" and brackets[-1:] == ["{"]:
            remedy = "write the inline table on one line"
        elif word.startswith(","):
            remedy = "remove the comma before `}`"
        elif word.startswith('"') and {r"\e", r"\x"} & set(re.findall(r"\\.", word)):
            remedy = r"write \u001b for \e, and \u00HH for \xHH"
        if remedy:
            line = text.count("\n", 0, found.start()) + 1
            raise DeployError(f"line {line} of the cell file needs TOML 1.1, but the hosts read TOML 1.0", remedy)
