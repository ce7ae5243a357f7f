"""The demo takes the best driver that works, and never replaces one that the user has named."""

import pytest

from benchmarks.demo.drivers import DemoRefused, choose_driver
from replica_manager.system.abilities import Obstacle


def machine_with(*drivers):
    return lambda driver, _is_named: None if driver in drivers else Obstacle(f"no {driver}", f"get {driver}")


@pytest.mark.parametrize(
    ("service", "named", "working", "chosen", "advice"),
    [
        ("rubis", None, ["libvirt", "lxc"], "libvirt", "for a host per server"),
        ("rubis", None, ["lxc"], "lxc", "for virtual machines: get libvirt (no libvirt)"),
        ("rubis", None, [], "subprocess", "for virtual machines: get libvirt (no libvirt)"),
        ("rubis", "subprocess", ["libvirt"], "subprocess", "for virtual machines: use --driver libvirt"),
        ("postgresql", None, ["libvirt", "lxc"], "lxc", "for a host per server"),
        ("postgresql", None, ["libvirt", "subprocess"], "subprocess", "for containers: get lxc"),
    ],
)
def test_the_choice_says_how_to_get_more_isolation(service, named, working, chosen, advice):
    choice = choose_driver(service, named, machine_with(*working))
    assert choice.driver == chosen
    assert choice.lines[1].startswith(advice)


def test_a_named_driver_never_falls_back():
    with pytest.raises(DemoRefused, match="--driver libvirt here: no libvirt") as refusal:
        choose_driver("rubis", "libvirt", machine_with("lxc", "subprocess"))
    assert refusal.value.hint.startswith("get libvirt; or run `spare demo`")


def test_only_rubis_runs_without_an_image():
    with pytest.raises(DemoRefused, match="--service wordpress"):
        choose_driver("wordpress", None, machine_with())
