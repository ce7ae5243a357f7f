"""Two cells on the same three hosts. One serves clients throughout, and must not notice what happens to the other.

These guests have no cgroup controllers, so the slices do not limit anything here. `test_cell_limits` checks that.
"""

from pathlib import Path

import pytest

from tests.hosts.desk import Cell, start_desk
from tests.hosts.testbed import Bed, Guest
from tests.tiers import release

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

WEB = "import urllib.request as web\n"
OVERLOAD = f"""{WEB}
from concurrent.futures import ThreadPoolExecutor
with ThreadPoolExecutor(64) as pool:
    asked = [pool.submit(web.urlopen, f"http://{{host}}:8700/busy", timeout=60) for host in ("alpha", "beta") * 32]
print(sum(one.exception() is None for one in asked))
"""
"""Keeps the wiki's active domains computing for 13 s of CPU time each, and prints how many requests were answered."""
FIND = "find /etc /run/spare /usr/lib/spare/cells /var/lib -name '*wiki*'"


def fetch(desk: Guest, token: str = "") -> str:
    """Add a token to the wiki, or read its tokens."""
    request = f"'http://beta:8700/{token}', {b'' if token else None}"
    return desk.run("python3", f"{WEB}print(web.urlopen({request}).read().decode())")


def releases(cell: Cell) -> set[str]:
    cell.wait_for_status(0)  # a cell that serves may still be replacing a passive replica
    rows = cell.spare("status").splitlines()
    return {row.split()[-1] for row in rows if row.startswith(("s0 ", "s1 ", "w0 "))}


def domains(cell: Cell) -> set[str]:
    return {row["domain"] for row in cell.ask("replicas --all")["domains"]}


def refusal(cell: Cell, words: str) -> str:
    done = cell.desk.attempt(f"cd {cell.name}; spare {words}")
    print(f"$ spare {words}\n{done.stderr}")
    assert done.returncode
    assert "plan:" not in done.stderr
    return done.stderr


@pytest.mark.parametrize("shop_release", ["1.0", release("1.1")])
def test_two_cells_share_three_hosts(
    bed: Bed, package: Path, next_package: Path, tmp_path: Path, shop_release: str
) -> None:
    """Both cells begin with release 1.0, and the shop ends with `shop_release`."""
    desk = start_desk(bed)
    hosts, older, newer = bed.start("alpha", "beta", "gamma"), bed.share(package), bed.share(next_package)
    for guest in (desk, *hosts):  # each host keeps 127.0.1.1 for its own name
        guest.run("cat >> /etc/hosts", "".join(f"{one.address} {one.name}\n" for one in hosts if one is not guest))
    desk.run("sed -i 's/^/alpha,beta,gamma,/' .ssh/known_hosts")
    shop, wiki = Cell(desk, "shop", hosts), Cell(desk, "wiki", hosts, slot=1, by_name=True)
    shop.spare(f"deploy --package {older}")
    assert "cell shop  serving" in hosts[0].run("spare status")
    assert "belongs to the cell shop" in refusal(Cell(desk, "mail", hosts), f"deploy --package {older}")

    shop.start_proxy()
    untouched = shop.processes(), domains(shop)
    with shop.under_load(tmp_path) as load:
        assert "listens on all" in " ".join(wiki.spare(f"deploy --package {older}").split())
        assert fetch(desk, "w1") == "added"
        assert "several cells" in hosts[0].attempt("spare status").stderr
        assert "cell wiki  serving" in hosts[0].run("SPARE_CELL_NAME=wiki spare status")
        hosts[0].run("systemctl start spare-backup@wiki spare-renew@wiki; ls /var/backups/spare/wiki-*")
        for cell in (shop, wiki):
            members = hosts[0].run(f"systemd-cgls --no-pager --full /spare.slice/{cell.names.slice}")
            assert members.count(" -m exec_wrapper ") == 2

        wiki.spare(f"deploy --package {newer}")
        wiki.spare("recover")
        assert int(desk.run("python3", OVERLOAD)) > 0
        load.require_progress()
        assert (shop.processes(), domains(shop)) == untouched

        # The package is now the wiki's, but the shop restarts with its own release, also after its host has.
        hosts[2].power_off()
        bed.power_on(hosts[2])
        assert (releases(shop), releases(wiki)) == ({"1.0"}, {"1.1"})
        if shop_release == "1.1":
            others = wiki.processes(), domains(wiki)
            shop.spare("recover")
            shop.spare(f"deploy --package {newer}")
            assert (wiki.processes(), domains(wiki)) == others
        untouched = shop.processes(), domains(shop)

        wiki.spare("undeploy --dry-run")
        wiki.spare("undeploy --yes")
        assert set(hosts[0].run(FIND).split()) == {"/var/lib/spare/wiki", "/var/lib/spare/.claims/wiki.json"}
        hosts[0].run("test ! -e /var/lib/spare/wiki/keys/authority.key")
        # An older release is put next to the installed one.
        wiki.spare(f"deploy --package {older}")
        assert (fetch(desk), releases(wiki), hosts[0].run("spare --version")) == ("w1", {"1.0"}, "spare 1.1")
        wiki.spare("undeploy --purge --yes")
        assert [host.run(f"{FIND}; systemctl list-units --no-legend '*wiki*'") for host in hosts] == [""] * 3
        load.require_progress()
        assert (shop.processes(), domains(shop), releases(shop)) == (*untouched, {shop_release})

    hosts[2].cut_power()
    assert f"--without {hosts[2].address}" in refusal(shop, "undeploy --purge --yes")
    hosts[0].run("systemctl is-active spare-server@0")
    shop.spare(f"undeploy --purge --yes --without {hosts[2].address}")
    assert "Keeping" not in hosts[0].run("apt-get purge --yes spare-replication")
    assert hosts[0].run("find /etc /usr/lib /var/cache /var/lib -regex '.*[^a-z]spare.*' -type f") == ""
    hosts[0].run("ls /var/backups/spare/wiki-*")
    bed.power_on(hosts[2])
    assert "Keeping /var/lib/spare" in hosts[2].run("apt-get purge --yes spare-replication")
