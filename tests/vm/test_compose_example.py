"""The example compose project, pulled from a registry, with the commands of its page and a browser."""

import hashlib
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from images.catalog import Catalog
from images.containers.dockerfile import Context
from images.containers.tools import Tools
from images.overlay import PROJECT_ROOT
from images.progress import open_progress
from images.services.schema import Container
from replica_manager.deploy.machine.cell import config_text
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.containers.local_images import TOOLS, Files, Registry, base_layer, registry, write_image
from tests.vm.browser import SCREENSHOTS, open_page
from tests.vm.compose_cell import PASSWORD, spare
from tests.vm.disturbances import survive_disturbances
from tests.vm.probe_cell import ProbeCell
from tests.vm.site_cell import REPLACEABLE
from tests.vm.vm_cell import STALL_START_MS, cell_name, require_equal_states
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.needs(*TOOLS, "buildah"), pytest.mark.timeout(3600)]

EXAMPLE = PROJECT_ROOT / "docs/examples/compose"
PATH = "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
EMULATED = "request_timeout_s = 300\n"
"""Each job imports the application, which takes about half a minute in an emulated machine."""
NEXT_DOCKERFILE = """\
ARG BASE
FROM ${BASE}
RUN echo 'ALTER TABLE orders ADD shelf int DEFAULT 0; UPDATE orders SET shelf = shelf + 7' > migrations/002-shelf.sql
RUN sed -i 's,</li>, on shelf {{ order.shelf }}&,' templates/orders.html
"""


def build_dockerfile(directory: Path, base: str, work: Path) -> str:
    context = Context(Container(build=".", build_args={"BASE": base}), directory)
    return context.build(Tools(work, work / "log", open_progress("shop", 1, lambda _: None)))


def python_layers(work: Path) -> tuple[Path, Files]:
    """Return our own Python, and the example's libraries for a pip that has no network."""
    with tarfile.open(work / "python.tar", "w") as archive:
        archive.add(Path(sys.executable).resolve(), "usr/local/bin/python3")
        archive.add(Path(sys.base_prefix, "lib"), "usr/local/lib")
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*download, "--dest", work / "wheels", "-r", EXAMPLE / "app/requirements.txt"], check=True)
    settings = "[global]\nno-index = true\nfind-links = /wheels\n"
    return work / "python.tar", {"wheels": work / "wheels", "etc/pip.conf": settings}


def example_image(served: Registry) -> str:
    """Build the example's Dockerfile on a base like the official image of Python. The result is cached."""
    debian = base_layer("passwd", is_installed=True)
    inputs = debian.name + sys.version + Context(Container(build="app"), EXAMPLE).fingerprint()
    built = debian.with_name(f"shop-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}")
    if not built.exists():
        with tempfile.TemporaryDirectory(dir=built.parent) as work:
            image = write_image(Path(work, "base.tar"), debian, *python_layers(Path(work)), Env=[PATH])
            base = served.push(image, "python:3.15-slim")
            Path(build_dockerfile(EXAMPLE / "app", base, Path(work)).removeprefix("dir:")).rename(built)
    return f"dir:{built}"


@dataclass
class Shop:
    directory: Path
    registry: Registry
    catalog: Catalog
    generated: dict[str, str]

    def running(self, driver: str = "lxc", mode: str = "spare") -> AbstractContextManager[ProbeCell]:
        """Adapt the generated cell file to a busy machine with other cells, build the image, and start the cell."""
        document = tomllib.loads(self.generated["spare.toml"])
        document["cell"] |= {"name": cell_name(), "mode": mode, "state_dir": "state"}
        document["hypervisor"] |= {"driver": driver, "image_dir": self.catalog.directory, "cpu_weight_background": 1.0}
        document["timeouts"] |= {"boot_ms": 900_000, "stall_start_ms": STALL_START_MS}
        document["gateway"]["address"] = f"127.0.0.1:{free_port()}"
        document["drills"] = {"enabled": mode == "spare"}
        (self.directory / "spare.toml").write_text(config_text(document))
        self.build("1", EMULATED * (driver == "libvirt") + REPLACEABLE * (mode != "spare"))
        return ProbeCell(self.directory / "spare.toml").running()

    def build(self, tag: str, settings: str = "") -> None:
        description = self.generated["service.toml"].replace("/shop:1", f"/shop:{tag}")
        (self.directory / "service.toml").write_text(settings + description)
        spare(self.directory, "image", "build", ".")


@pytest.fixture(scope="module")
def shop(directory: Path, catalog: Catalog) -> Iterator[Shop]:
    with registry(directory / "registry") as served:
        image = served.push(example_image(served), "shop:1")
        shutil.copy(EXAMPLE / "compose.yaml", directory)
        (directory / ".env").write_text(f"SHOP_IMAGE={image}\nDB_PASSWORD={PASSWORD}\n")
        site = directory / "compose-shop"
        (site / "var").mkdir(parents=True)
        (site / "var/images").symlink_to(catalog.directory)  # It has the layers.
        spare(directory, "service", "new", site.name, "--from", "compose.yaml")
        generated = {path.name: path.read_text() for path in site.glob("*.toml")}
        assert PASSWORD not in "".join(generated.values())
        yield Shop(site, served, catalog, generated)
    for built in catalog.directory.glob(f"{site.name}-*"):  # Each run has new secrets, so none would be used again.
        shutil.rmtree(built)


class Customer:
    def __init__(self, browser: Browser, cell: ProbeCell) -> None:
        self.page = open_page(browser, f"http://{cell.config.gateway.address}")
        self.page.set_default_timeout(1000 * BOOT_TIMEOUT_S)
        self._invoices: list[str] = []

    def order(self) -> None:
        """Order an item. Then check the session, the rows, the counter in Redis and the worker's files."""
        page, count = self.page, len(self._invoices) + 1
        page.goto("/")
        page.fill("input[name=item]", f"Tea № {count}")
        page.click("button")
        expect(page.locator("p")).to_have_text(f"Items sold: {count}")

        def has_all_invoices() -> bool:
            assert page.goto("/").ok, page.content()
            return page.locator("li a").count() == count

        until(has_all_invoices, "the worker has written the invoice", BOOT_TIMEOUT_S)
        invoices = [page.request.get(link.get_attribute("href")).text() for link in page.locator("li a").all()]
        assert invoices[:-1] == self._invoices
        assert invoices[-1].endswith(f": Tea № {count}\n")
        self._invoices = invoices


def deface(cell: ProbeCell) -> str:
    """Drills need the mode `spare`, so change a file of the application in one domain."""
    liar, name = "s1.g1", "app/static/shop.css"
    Path(f"/proc/{cell.domain_pid(liar)}/root/srv/container", name).write_text("body { display: none; }")
    port = int(cell.config.gateway.address.rpartition(":")[2])

    def is_outvoted() -> bool:
        assert cell.fetch("/static/shop.css", port=port) == (200, (EXAMPLE / name).read_text())
        return bool(cell.events("request_disputed"))

    until(is_outvoted, "the liar is outvoted")
    return liar


@pytest.mark.parametrize("driver", ["lxc", pytest.param("libvirt", marks=pytest.mark.release)])
def test_orders_survive_a_lie_a_recovery_and_a_restart(shop: Shop, browser: Browser, driver: str) -> None:
    with shop.running(driver) as cell:
        customer = Customer(browser, cell)
        survive_disturbances(cell, customer.order)
        customer.page.screenshot(path=SCREENSHOTS / "compose-shop.png")


def test_orders_survive_the_same_with_rebft(shop: Shop, browser: Browser) -> None:
    with shop.running(mode="rebft") as cell:
        survive_disturbances(cell, Customer(browser, cell).order, deface)


def test_a_new_tag_migrates_the_orders_once(shop: Shop, browser: Browser, directory: Path, tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text(NEXT_DOCKERFILE)
    with tempfile.TemporaryDirectory(dir=directory) as work:
        shop.registry.push(build_dockerfile(tmp_path, f"{shop.registry.address}/shop:1", Path(work)), "shop:2")
    with shop.running() as cell:
        customer = Customer(browser, cell)
        customer.order()
        shop.build("2")
        spare(shop.directory, "service", "upgrade", "--yes")
        cell.spare("recover")
        customer.order()
        expect(customer.page.locator("li")).to_have_text(["Tea № 1: invoice on shelf 7", "Tea № 2: invoice on shelf 0"])
        require_equal_states(cell)
        assert cell.events("request_disputed", "stray_change") == []
