"""The ids of npm's uuid and nanoid do not depend on earlier requests, however they are loaded."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from exec_wrapper.adapters.shim import Shim
from tests.exec_wrapper.adapters.shim.servers import serving

pytestmark = [pytest.mark.long, pytest.mark.needs("npm", "node")]

PACKAGES = Path(__file__).with_name("id_packages")
NAMES = list(json.loads((PACKAGES / "package.json").read_text())["dependencies"])
CODE = """
async () => {
  const ids = await %s("%s");
  if (ids.nanoid) return [ids.nanoid(), ids.nanoid(40), ids.nanoid(5), ids.customAlphabet("abc", 20)()];
  return [ids.v1, ids.v4, ids.v1, ids.v6, ids.v7, ids.v7].filter(Boolean).map((make) => make());
}
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = shutil.copytree(PACKAGES, tmp_path_factory.mktemp("npm") / "packages")
    install = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier"]
    subprocess.run(install, cwd=directory, check=True)
    return directory / "node_modules"


@pytest.mark.parametrize("loader", ["import", "require"])
@pytest.mark.parametrize("alias", NAMES)
def test_ids_follow_the_seed(shim: Shim, tmp_path: Path, installed: Path, alias: str, loader: str) -> None:
    name = alias.partition("-")[0]
    shutil.copytree(installed / alias, tmp_path / "node_modules" / name)
    with serving(shim, tmp_path, "node", CODE % (loader, name)) as server:
        first, other, again = (server.ask(bytes([number]) * 32) for number in (1, 2, 1))
    assert first == again
    assert len({*first, *other}) == 2 * len(first)
