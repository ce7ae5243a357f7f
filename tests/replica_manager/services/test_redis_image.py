"""`[redis]` in an image of each release: a site with a session, its expiry job, and its data as an RDB file."""

from pathlib import Path

import pytest

from exec_wrapper.protocol.operator_requests import COMMAND, JOB, OperatorRequest
from replica_manager.services.instance import Instance
from replica_manager.state.moving import Mover, Target, find_sources
from tests.exec_wrapper.stores.redis.servers import plain_dump
from tests.images.conftest import BUILDER
from tests.replica_manager.services.sites import CATALOG, REQUEST, TIME_US, written_site

pytestmark = [pytest.mark.netns, pytest.mark.needs(*BUILDER), pytest.mark.long]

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


@pytest.mark.parametrize("release", [pytest.param("bookworm", marks=pytest.mark.release), "trixie"])
def test_a_site_keeps_its_state_in_redis(tmp_path: Path, release: str) -> None:
    image = written_site(tmp_path, f'name = "redis-{release}"\nrelease = "{release}"{SITE}').build(CATALOG)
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
