"""`[redis]` in an image of each release: a site with a session, its expiry job, and its data as an RDB file."""

from pathlib import Path

import pytest

from exec_wrapper.protocol.operator_requests import COMMAND, JOB, OperatorRequest
from replica_manager.services.instance import Instance
from replica_manager.services.site import open_site
from replica_manager.state.moving import Mover, Target, find_sources
from tests.exec_wrapper.stores.redis.servers import plain_dump
from tests.replica_manager.services.test_site_image import CATALOG

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.slow, pytest.mark.timeout(1800)]

SITE = """
packages = ["python3-redis"]
warm_up = ["/"]
[redis]
[gunicorn]
app = "counter:application"
directory = "/srv"
[[file]]
path = "/srv/counter.py"
content = '''
import os, redis
client = redis.from_url(os.environ["REDIS_URL"])

def application(environment, start_response):
    visits, _ = client.pipeline().incr("visits").setex("session", 5, "data").execute()
    start_response("200 OK", [])
    return [b"%d" % visits]
'''
[[step]]
name = "counting from 100"
user = "www-data"
run = "python3 -c 'import redis; redis.Redis().set(\\"visits\\", 100)'"
"""
REQUEST = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"
TIME_US = 1_900_000_000 * 10**6


@pytest.mark.parametrize("release", ["bookworm", "trixie"])
def test_a_site_keeps_its_state_in_redis(tmp_path: Path, release: str) -> None:
    (tmp_path / "service.toml").write_text(f'name = "redis-{release}"\nrelease = "{release}"{SITE}')
    image = open_site(tmp_path, CATALOG).build(CATALOG)
    with Instance(CATALOG, image) as instance:
        wrapper = instance.start().connect()
        assert wrapper.execute(REQUEST, TIME_US).reply.endswith(b"\r\n\r\n101")
        assert wrapper.execute(
            OperatorRequest(COMMAND, "redis-cli", ["TTL", "session"]).encode(), TIME_US
        ).reply.endswith(b"\n5\n")
        expiry = OperatorRequest(JOB, "redis-expiry").encode()
        assert wrapper.execute(expiry, TIME_US + 10**6).update == b""
        assert b"session" in wrapper.execute(expiry, TIME_US + 6 * 10**6).update
    mover = Mover(CATALOG, image, print)
    first, second = (Target(tmp_path / name, "cell", 1 << 20) for name in ("first.state", "second.state"))
    plain = find_sources(mover.description, None, [], [], [str(plain_dump(tmp_path, "SET visits 7"))])
    digest = mover.import_site(plain, [["redis-cli", "-n", "1", "SADD", "tags", "b", "a"]], first)
    assert all(word in first.path.read_bytes() for word in (b"visits", b"tags"))
    assert tmp_path / "dump/redis.rdb" in mover.dump(first.path, tmp_path / "dump")
    assert mover.import_site(find_sources(mover.description, tmp_path / "dump", [], []), [], second) == digest
