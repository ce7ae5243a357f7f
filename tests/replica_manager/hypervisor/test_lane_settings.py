"""`vcpus` and `lanes` on their way from the configuration file to a domain."""

from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from images.catalog import Catalog
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.hypervisor.qemu.domain_xml import kernel_cmdline
from replica_manager.protocol.identifiers import DomainId
from replica_manager.server.domains.specs import DomainSpecs
from tests.images.image_directories import put_image


def configured(directory: Path, lines: str) -> Config:
    put_image(Catalog(directory / "images"), "shop")
    file = directory / "spare.toml"
    file.write_text(f'[cell]\nname = "shop"\n[hypervisor]\nimage_dir = "images"\n[service]\nimage = "shop"\n{lines}\n')
    return load(file)


@pytest.mark.parametrize(
    ("lines", "vcpus", "lanes"), [("", 1, 1), ("vcpus = 4", 4, 4), ("lanes = 8", 1, 8), ("vcpus = 2\nlanes = 1", 2, 1)]
)
def test_lanes_default_to_the_number_of_processors(tmp_path: Path, lines: str, vcpus: int, lanes: int) -> None:
    spec = DomainSpecs(configured(tmp_path, lines), 0).make(DomainId("s0.g1"), 0)
    assert (spec.vcpu_count, spec.lanes) == (vcpus, lanes)
    assert f"SPARE_LANES={lanes}" in kernel_cmdline(spec).split()


def test_only_an_updater_is_told_that_it_is_one(tmp_path: Path) -> None:
    spec = DomainSpecs(configured(tmp_path, ""), 0).make(DomainId("s0.g1"), 0)
    assert "SPARE_UPDATER" not in kernel_cmdline(spec)
    assert "SPARE_UPDATER=1" in kernel_cmdline(replace(spec, is_updater=True)).split()


@pytest.mark.parametrize("line", ["vcpus = 0", "vcpus = 65", "lanes = -1", "lanes = 65", 'lanes = "auto"'])
def test_a_value_out_of_range_is_refused(tmp_path: Path, line: str) -> None:
    with pytest.raises(ConfigError, match=line.split(maxsplit=1)[0]):
        configured(tmp_path, line)


def test_a_cell_that_sets_neither_stores_neither(tmp_path: Path) -> None:
    """Release 0.1.0 rejects a `cell.json` with an unknown key."""
    assert not {"vcpus", "lanes"} & msgspec.to_builtins(configured(tmp_path, "").service).keys()
