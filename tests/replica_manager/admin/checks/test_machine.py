"""`spare doctor` calls KVM usable only if a server would use it."""

from pathlib import Path

import pytest

from images.catalog import Catalog
from replica_manager.admin.checks import machine
from replica_manager.hypervisor.qemu import acceleration
from replica_manager.system.directories import DATA_VARIABLE
from replica_manager.system.processor import MODEL_FLAGS
from tests.images.image_directories import put_image


@pytest.mark.parametrize(
    ("flag", "has_image", "failure", "problem"),
    [
        ("vmx", True, "", ""),
        ("fpu", True, "", "the CPU has neither the svm nor the vmx flag, so virtual machines are emulated and slow"),
        ("svm", True, "the probe guest hung", "the probe guest hung, so virtual machines are emulated and slow"),
        ("vmx", False, "", "it is accessible, but without an image no guest can show that it works"),
    ],
)
def test_an_accessible_device_is_not_enough(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flag: str, has_image: bool, failure: str, problem: str
) -> None:
    (file := tmp_path / "cpuinfo").write_text(f"flags : {flag} {' '.join(MODEL_FLAGS)}")
    monkeypatch.setattr(acceleration, "_CPU_INFO", file)
    monkeypatch.setattr(acceleration, "_KVM_DEVICE", file)
    monkeypatch.setattr(machine, "boot_probe", lambda kernel, accelerator: failure)
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    if has_image:
        put_image(Catalog(tmp_path / "images"), "shop")
    assert [check.problem for check in machine.check_machine() if check.name == "/dev/kvm"] == [problem]
