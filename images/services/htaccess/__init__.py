"""Keeps what `.htaccess` files protect from being served.

For `[php]`, nginx asks the scripts in this directory before it serves a file or runs a script. They read the files at
each request, as Apache does, because applications also write them while they run, and an import may bring some.
"""

import json
import re
import shlex
from pathlib import Path
from typing import Final

from images.services.schema import Apache, Php

PACKAGE: Final = "libnginx-mod-http-js"
MODULE: Final = "/usr/lib/nginx/modules/ngx_http_js_module.so"
_DIRECTORY: Final = "/etc/spare/htaccess"
_PATH: Final = "/spare-htaccess"

IMPORT: Final = f"  js_path {_DIRECTORY};\n  js_import htaccess from access.js;\n"
"""For nginx's `http` block."""
GUARD: Final = (
    f"if ($uri = {_PATH}) {{ break; }}",
    # The subrequest shares these variables. They are set again after each internal redirect, as to `index.php`.
    "set $htaccess_earlier_path $htaccess_path;",
    "set $htaccess_path $uri;",
    f"auth_request {_PATH};",
    f"location = {_PATH} {{ internal; js_content htaccess.decide; }}",
)
"""For the beginning of the site's `server` block."""
SURVEY: Final = "location = /htaccess { js_content htaccess.survey; }"
"""For a `server` block that clients cannot reach."""
APACHE_GUARD: Final = "<Directory />\n  AllowOverrideList ServerSignature\n</Directory>"
"""Makes Apache read the files that it would ignore. Any other directive in them then closes their directory."""

_ASK_SURVEY: Final = """\
import socket, sys
with socket.socket(socket.AF_UNIX) as connection:
    connection.connect(sys.argv[1])
    connection.sendall(b"GET /htaccess HTTP/1.0\\r\\n\\r\\n")
    head, _, text = connection.makefile(errors="replace").read().partition("\\n\\n")
if head.split()[1] != "204":
    print(text, end="")
    print("E: [php] cannot apply these lines of .htaccess; deny their directories with `deny`,", end=" ")
    sys.exit("or remove the lines in a [[step]] and write their rules in `nginx`")
"""
_REFUSE_IGNORED: Final = """\
found=$(find -L {directories} -name .htaccess -type f -size +0 2> /dev/null | head -n 1)
if [ -n "$found" ]; then
  echo "E: Apache would not apply $found; set AllowOverride for its directory in \\`config\\`"
  exit 1
fi
"""


def files(php: Php) -> dict[str, str]:
    """Return the scripts, by their paths in the guest."""
    site = {"directories": {"/": php.root, **php.static}, "deny": php.deny, "front": php.front_controller}
    scripts = {path.name: path.read_text(encoding="utf-8") for path in sorted(Path(__file__).parent.glob("*.js"))}
    scripts["site.js"] = f"export default {json.dumps(site)};\n"
    return {f"{_DIRECTORY}/{name}": text for name, text in scripts.items()}


def survey_script(socket: str) -> str:
    """Return a shell script that fails if the nginx with `SURVEY` at `socket` finds a rule that it cannot apply."""
    return shlex.join(["python3", "-u", "-c", _ASK_SURVEY, socket])


def apache_directives(text: str) -> str:
    """Return the operator's directives, in which `AllowOverride None` lifts `APACHE_GUARD`."""
    if "allowoverridelist" in text.lower():
        return text
    return re.sub(r"(?im)^[ \t]*AllowOverride[ \t]+None\b.*", r"\g<0>\nAllowOverrideList None", text)


def apache_script(apache: Apache) -> str:
    """Return a shell script that fails if Apache would not apply a file. It is empty if none can be."""
    directories = list(filter(None, (apache.root, *apache.cgi.values())))
    if not directories or "allowoverride" in (apache.config + apache.server_config).lower():
        return ""
    return _REFUSE_IGNORED.format(directories=shlex.join(directories))
