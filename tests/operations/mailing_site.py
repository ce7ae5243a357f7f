"""The shop under the generic adapter, with neither an image nor gunicorn, so that it also runs on a bare host."""

import json
import shutil
from pathlib import Path

from benchmarks.sites.outside_costs import SHOP, create_shop
from images.services.gateway import public_keys

ADDRESS = "tcp:127.0.0.1:8000"
SERVE = """\
import io, shop, wsgiref.simple_server as web
def application(environ, start_response):
    body = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"] or 0))
    return shop.application(environ | {"wsgi.input": io.BytesIO(body)}, start_response)
web.make_server("127.0.0.1", 8000, application).serve_forever()
"""
START = """\
cd "$2"
mkdir -p shop
sed "s|@DISK@|$2|g; s|@HERE@|$1|g" "$1/service.json" > service.json
# All domains must begin with the same state, which includes the times of files.
[ -e state ] || { SHOP_DATABASE=shop/shop.db "$3" "$1/shop.py"; touch -d @1000000000 shop shop/shop.db; }
ip link set lo up
exec "$3" -P -m "$4" --description service.json serve --link "unix:$5"
"""


def create_mailing_site(directory: Path, shim: str, python: str) -> None:
    """Write the description with its secrets to `site`, and the files that a domain needs to `domain`."""
    site, domain = create_shop(directory / "site", directory / "secrets", ""), directory / "domain"
    process = {
        "name": "app",
        "command": [python, "-Bc", SERVE],
        "working_directory": "@HERE@",
        "ready_address": ADDRESS,
    }
    # `Description.to_json` would add keys that the adapter of release 0.3.0 refuses.
    description = {
        "name": "shop",
        "http_address": ADDRESS,
        "environment": {"SHOP_DATABASE": "@DISK@/shop/shop.db"},
        "processes": [process],
        "stores": [{"kind": "files", "name": "shop", "options": {"path": "@DISK@/shop"}}],
        "state_directory": "@DISK@/state",
        "run_directory": "@DISK@/run",
        "shim_path": "@HERE@/shim.so",
        "has_own_network": True,
        "gateway_keys": public_keys(site.secrets_directory),
    }
    domain.mkdir()
    (domain / "service.json").write_text(json.dumps(description))
    (domain / "start").write_text(START)
    shutil.copy(SHOP / "shop.py", domain)
    shutil.copy(shim, domain / "shim.so")


def set_rules(directory: Path, rules: str) -> None:
    """Replace the rules of the description."""
    (directory / "site/service.toml").write_text((SHOP / "service.toml").read_text() + rules)


def domain_command(domain: Path | str, python: str) -> list[str]:
    """Return `[service] command`, given where the hosts have the directory `domain`."""
    arguments = [str(domain), "{disk}", python, "exec_wrapper.adapters", "{channel}"]
    return ["unshare", "--net", "sh", "-e", f"{domain}/start", *arguments]
