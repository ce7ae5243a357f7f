"""Answers the commands of one connection of the service, such that all replicas give the same replies.

The relay runs one command at a time, on one connection to the server. Transactions, the protocol version and the
selected database are therefore kept here.
"""

import hashlib
import hmac
import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from exec_wrapper.adapters.shim import READ_WRITE
from exec_wrapper.stores.redis.channels import SHARD, Subscriber, Topic
from exec_wrapper.stores.redis.protocol import OK, Command, CommandFailed, Connection, encode, encode_push
from exec_wrapper.stores.redis.recorder import SCRIPT_COMMANDS, Recorder
from exec_wrapper.stores.redis.server import COMMAND_TIMEOUT_S, DATABASES, EXPIRE

SCRIPTS_MAX = 1000
"""Beyond this number, the script that was used least recently is forgotten."""

_REFUSAL = "%s is not available in a SPARE cell, because replicas would not agree on it; see docs/redis.md"
_NOT_ADMITTED = "NOAUTH Authentication required."
_NO_PASSWORD = (
    "ERR AUTH <password> called without any password configured for the default user."  # noqa: S105 - a message
    " Are you sure your configuration is correct?"
)
_DATA_CATEGORIES = frozenset(b"@string @bitmap @hyperloglog @list @set @sortedset @hash @geo @stream @keyspace".split())
_REFUSED = (
    # These show how a value is stored.
    b"DUMP RESTORE RESTORE-ASKING MIGRATE OBJECT MEMORY XINFO PFDEBUG PFSELFTEST "
    # The log does not have the whole state of a consumer group, and a snapshot has no expiry times of fields.
    b"XGROUP XREADGROUP XACK XCLAIM XAUTOCLAIM XPENDING "
    b"HEXPIRE HEXPIREAT HPEXPIRE HPEXPIREAT HGETEX HSETEX "
    # These describe the server, and scripts could call them.
    b"INFO LASTSAVE COMMAND CLUSTER LOLWUT"
)
"""Refused in scripts too. Outside of scripts, any command that is neither about data nor answered here is refused."""
_REFUSED_NAMES = frozenset(_REFUSED.split())
_PASSED = (b"ECHO", b"TIME")
_FOR_SUBSCRIBERS = re.compile(rb"[PS]?(UN)?SUBSCRIBE|PING|QUIT|RESET")
_KEYSPACE = re.compile(rb"__key(space|event)?[@*]")
_IS_SUBSCRIBED = (
    "ERR Can't execute '%s': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
)
_NOT_KEPT = (
    "ERR %s needs a process that outlives its request, and this service's server is replaceable;"
    ' write server = "kept" in service.toml, or subscribe in a [[daemon]]'
)
_PUBLISHING = (b"PUBLISH", b"SPUBLISH", b"EVAL")
_SETS = (b"SMEMBERS", b"SINTER", b"SUNION", b"SDIFF", b"SPOP")
_ORDERED = frozenset(
    [
        *_SETS,
        *b"KEYS HKEYS HVALS HGETALL SCAN SSCAN HSCAN ZSCAN SORT SORT_RO".split(),
        *b"RANDOMKEY SRANDMEMBER HRANDFIELD ZRANDMEMBER".split(),
    ]
)
"""The commands that order.lua replaces."""
_PRELUDE = (
    b" ".join(re.sub(rb"(?m)^\s*--.*", b"", Path(__file__).with_name("order.lua").read_bytes()).split())
    .replace(b"$REFUSED", _REFUSED)
    .replace(b"$MESSAGE", _REFUSAL.encode())
)
_INFO = (
    b"# Server\r\nredis_version:%s\r\nredis_mode:standalone\r\nuptime_in_seconds:0\r\nuptime_in_days:0\r\n"
    b"# Clients\r\nconnected_clients:1\r\n"
    b"# Memory\r\nused_memory:0\r\nused_memory_human:0B\r\nused_memory_peak_human:0B\r\nmaxmemory:0\r\n"
    b"maxmemory_policy:noeviction\r\n# Persistence\r\nloading:0\r\n"
    b"# Replication\r\nrole:master\r\nconnected_slaves:0\r\n# Cluster\r\ncluster_enabled:0\r\n"
)


ScriptCaches = dict[int, dict[bytes, bytes]]
"""By `Lane.daemon`, the text of each script by its SHA-1.

Replicas have cached different scripts, and a miss costs further commands. A daemon's run is cut by their count, so each
daemon has a cache of its own, which is empty when it starts.
"""


class Lane(Protocol):
    """The request that a connection works for; see `shim.LanePage`."""

    @property
    def access(self) -> int:
        """What it may do with the stores."""

    @property
    def time_us(self) -> int:
        """Its agreed time."""

    @property
    def daemon(self) -> int:
        """The number of the daemon that runs in it, or 0."""

    @property
    def keeps_server(self) -> bool:
        """Whether the service has a kept server."""

    def draw(self) -> bytes:
        """Return its next random bytes."""

    def note_refusal(self) -> None:
        """Report that a write was refused."""


class Session:
    """The state of one connection. A method `_on_NAME` answers the command of that name."""

    def __init__(
        self,
        recorder: Recorder,
        scripts: ScriptCaches,
        lane: Lane,
        database: int = 0,
        password: bytes = b"",
        descriptor: int = -1,
    ) -> None:
        """All sessions share `scripts`. Without a `password`, the client needs none."""
        self._password, self._is_admitted = password, not password
        self._recorder, self._caches, self._lane, self._database = recorder, scripts, lane, database
        self._channels, self.subscriber = recorder.channels, Subscriber(lane.daemon, descriptor)
        self._protocol = 2
        self._name: bytes | None = None
        self._queue: list[Command] | None = None
        self._is_queue_invalid = False
        self._watcher: Connection | None = None
        self.has_quit = False

    @property
    def is_in_transaction(self) -> bool:
        """Whether `MULTI` has been sent without its `EXEC`."""
        return self._queue is not None

    @property
    def is_watching(self) -> bool:
        """Whether `WATCH` is in force."""
        return self._watcher is not None

    @property
    def no_data(self) -> bytes:
        """The reply to a blocking command that has timed out, or to a transaction that `WATCH` has stopped."""
        return b"*-1\r\n" if self._protocol == 2 else encode(None, 3)

    def timeout_us(self, command: Command) -> int | None:
        """Return how long a command waits for data, with 0 for ever. Return None if it does not wait."""
        words = [word.upper() for word in command[:6]]
        info = self._recorder.commands.get(words[0])
        if info is None or b"blocking" not in info.flags or self.is_in_transaction or len(command) < 3:
            return None
        if not self._is_admitted:
            return None
        if words[0].startswith(b"X"):
            options = words[: words.index(b"STREAMS") if b"STREAMS" in words else -1]  # A key may be named BLOCK.
            at = options.index(b"BLOCK") + 1 if b"BLOCK" in options else 0
            unit_us = 1000
        else:
            at = 1 if words[0] in (b"BLMPOP", b"BZMPOP") else -1
            unit_us = 1_000_000
        try:
            length = float(command[at])
        except ValueError:
            return None
        return math.ceil(length * unit_us) if 0 <= length < 2**40 else None

    def fixed(self, command: Command) -> Command:
        """Return a blocking command in a form that may be repeated: in XREAD, replace `$` with the stream's last id."""
        words = [word.upper() for word in command]
        if words[0] != b"XREAD" or b"STREAMS" not in words:
            return command
        count, fixed = (len(command) - words.index(b"STREAMS") - 1) // 2, list(command)
        for at in range(len(command) - count, len(command)):
            if command[at] == b"$":
                last = self.answer([b"XREVRANGE", command[at - count], b"+", b"-", b"COUNT", b"1"])
                fixed[at] = found[1] if (found := re.search(rb"\n(\d+-\d+)\r", last)) else b"0-0"
        return fixed

    def unwatch(self) -> None:
        """Forget the keys of `WATCH`."""
        if self._watcher is not None:
            self._watcher.close()
        self._watcher = None

    def take_messages(self, enough_bytes: int) -> bytearray:
        """Return the first of the messages that wait for the connection."""
        return self.subscriber.take(self._protocol, enough_bytes)

    @property
    def _only_listens(self) -> bool:
        return self._protocol == 2 and bool(self.subscriber.topics)

    def answer(self, command: Command) -> bytes:
        """Return the encoded reply to a command."""
        name, arguments = command[0].upper(), command[1:]
        try:
            handler = self._find(name, len(command))
        except CommandFailed as error:
            self._is_queue_invalid = True
            return encode(error)
        if self._queue is not None and name not in (b"MULTI", b"EXEC", b"DISCARD", b"WATCH", b"QUIT", b"RESET"):
            self._queue.append(command)
            return b"+QUEUED\r\n"
        try:
            return handler(name, *arguments)
        except CommandFailed as error:
            return encode(error)

    def _find(self, name: bytes, length: int) -> Callable[..., bytes]:
        """Return the method that answers a command of `length` words, or raise `CommandFailed`."""
        if not self._is_admitted and name not in (b"AUTH", b"HELLO", b"QUIT", b"RESET"):
            raise CommandFailed(_NOT_ADMITTED)
        if name == EXPIRE.encode() and length == 1:
            return self._delete_expired
        info, text = self._recorder.commands.get(name), name[:64].decode(errors="replace")
        if info is None:
            raise CommandFailed(f"ERR unknown command '{text}'")
        # A negative arity is a minimum.
        if length != info.arity if info.arity > 0 else length < -info.arity:
            raise CommandFailed(f"ERR wrong number of arguments for '{text.lower()}' command")
        if self._only_listens and not _FOR_SUBSCRIBERS.fullmatch(name):
            raise CommandFailed(_IS_SUBSCRIBED % text.lower())
        handler: Callable[..., bytes] | None = getattr(self, "_on_" + text.lower(), None)
        if handler is None and (name in _REFUSED_NAMES or not (info.categories & _DATA_CATEGORIES or name in _PASSED)):
            raise CommandFailed("ERR " + _REFUSAL % text)
        return handler or (self._run_in_order if name in _ORDERED else self._run_plain)

    # ── data ──

    def _run_plain(self, *command: bytes) -> bytes:
        reply: bytes = self._run(command, command, self._protocol)
        return reply

    def _run_in_order(self, *command: bytes) -> bytes:
        """Run a command through order.lua, so that the server's hash seed and randomness do not affect its reply."""
        name = command[0]
        script = [b"EVAL" if self._is_write(name) else b"EVAL_RO", _PRELUDE + b"return redis.pcall(unpack(ARGV))", b"0"]
        value = self._run(command, [*script, *command, self._seed()], None)
        if self._protocol == 3 and isinstance(value, list):
            if name in _SETS:
                return b"~" + encode(value, 3)[1:]
            if name == b"HGETALL":
                return b"%%%d\r\n" % (len(value) // 2) + b"".join(map(encode, value))
            if name in (b"HRANDFIELD", b"ZRANDMEMBER") and len(command) == 4:
                convert = float if name == b"ZRANDMEMBER" else bytes
                value = [[value[index], convert(value[index + 1])] for index in range(0, len(value), 2)]
        return encode(value, self._protocol)

    def _run(self, command: Command, sent: Command, protocol: int | None) -> Any:
        """Run `sent` in place of `command`."""
        if command[0] in (b"PUBSUB", *SCRIPT_COMMANDS):
            self._channels.settle(self._lane.daemon)
        if not self._is_write(command[0]):
            return self._recorder.read(sent, self._database, self._lane.time_us, protocol)
        self._require_writable()
        reply = self._recorder.write(sent, self._recorder.keys(command), self._database, self._lane.time_us, protocol)
        if command[0] in _PUBLISHING:
            self._channels.collect(self._lane.daemon)
        return reply

    def _is_write(self, name: bytes) -> bool:
        """PFCOUNT stores its result in the key."""
        return b"write" in self._recorder.commands[name].flags or name in (*_PUBLISHING, b"PFCOUNT")

    def _require_writable(self) -> None:
        if self._lane.access != READ_WRITE:
            self._lane.note_refusal()
            raise CommandFailed("READONLY this request runs in a lane, and will be repeated outside of it")

    def _seed(self) -> bytes:
        return b"%d" % (int.from_bytes(self._lane.draw()[:4], "big") >> 1)

    def _delete_expired(self, _: bytes) -> bytes:
        self._require_writable()
        return encode(self._recorder.delete_expired(self._lane.time_us))

    # ── messages ──

    def _on_publish(self, *command: bytes) -> bytes:
        self._channels.settle(self._lane.daemon)
        return self._run_plain(*command) if self._channels.has_subscribers else encode(0)

    def _on_pubsub(self, *command: bytes) -> bytes:
        if self._channels.has_subscribers:  # Only an ordered request drops those of a daemon that has crashed.
            self._require_writable()
        return self._run_in_order(*command)

    def _on_subscribe(self, command: bytes, *names: bytes) -> bytes:
        daemon = self.subscriber.daemon
        if not (self._lane.keeps_server or 0 != daemon == self._lane.daemon):
            raise CommandFailed(_NOT_KEPT % command.decode())
        if any(map(_KEYSPACE.match, names)):  # It would wait for ever.
            raise CommandFailed("ERR " + _REFUSAL % "a subscription to keyspace notifications")
        kind, replies = command.lower().removesuffix(b"subscribe"), []
        for name in names:
            self._channels.subscribe(self.subscriber, Topic(name, kind))
            replies.append(self._confirm(command, kind, name))
        return b"".join(replies)

    def _on_unsubscribe(self, command: bytes, *names: bytes) -> bytes:
        kind, replies = command.lower().removesuffix(b"unsubscribe"), []
        for name in names or [topic.name for topic in self.subscriber.topics if topic.kind == kind]:
            self._channels.unsubscribe(self.subscriber, Topic(name, kind))
            replies.append(self._confirm(command, kind, name))
        return b"".join(replies) or self._confirm(command, kind, None)

    _on_spublish = _on_publish
    _on_psubscribe = _on_ssubscribe = _on_subscribe
    _on_punsubscribe = _on_sunsubscribe = _on_unsubscribe

    def _confirm(self, command: bytes, kind: bytes, name: bytes | None) -> bytes:
        shards = self.subscriber.kinds[SHARD]
        count = shards if kind == SHARD else len(self.subscriber.topics) - shards
        return encode_push([command.lower(), name, count], self._protocol)

    def _on_ping(self, *command: bytes) -> bytes:
        if self._only_listens and len(command) <= 2:
            return encode([b"pong", b"".join(command[1:])])
        return self._run_plain(*command)

    # ── scripts ──

    def _on_eval(self, name: bytes, script: bytes, count: bytes, *arguments: bytes) -> bytes:
        if not (count.isdigit() and len(count) < 10 and int(count) <= len(arguments)):
            raise CommandFailed("ERR Number of keys must be between 0 and the number of args")
        self._remember(script)
        command = [name, _with_prelude(script), count, *arguments, self._seed()]
        reply: bytes = self._run(command, command, self._protocol)
        return reply

    @property
    def _scripts(self) -> dict[bytes, bytes]:
        return self._caches.setdefault(self._lane.daemon, {})

    def _on_evalsha(self, name: bytes, digest: bytes, *arguments: bytes) -> bytes:
        if digest.lower() not in self._scripts:
            raise CommandFailed("NOSCRIPT No matching script. Please use EVAL.")
        return self._on_eval(name.replace(b"SHA", b""), self._scripts[digest.lower()], *arguments)

    _on_eval_ro, _on_evalsha_ro = _on_eval, _on_evalsha

    def _on_script(self, _: bytes, action: bytes, *arguments: bytes) -> bytes:
        if action.upper() == b"LOAD" and len(arguments) == 1:
            reply = self._recorder.ask([b"SCRIPT", b"LOAD", _with_prelude(arguments[0])], self._database)
            return encode(reply if isinstance(reply, CommandFailed) else self._remember(arguments[0]))
        if action.upper() == b"EXISTS":
            return encode([int(digest.lower() in self._scripts) for digest in arguments])
        if action.upper() == b"FLUSH":
            self._scripts.clear()
            self._recorder.ask([b"SCRIPT", b"FLUSH"], self._database)
            return OK
        raise CommandFailed("ERR " + _REFUSAL % "this form of SCRIPT")

    def _remember(self, script: bytes) -> bytes:
        digest = hashlib.sha1(script, usedforsecurity=False).hexdigest().encode()
        self._scripts[digest] = self._scripts.pop(digest, script)
        if len(self._scripts) > SCRIPTS_MAX:
            del self._scripts[next(iter(self._scripts))]
            # The server cannot forget a single script. It needs none, because it always gets the text.
            self._recorder.ask([b"SCRIPT", b"FLUSH"], self._database)
        return digest

    # ── transactions ──

    def _on_multi(self, _: bytes) -> bytes:
        if self._queue is not None:
            raise CommandFailed("ERR MULTI calls can not be nested")
        self._queue, self._is_queue_invalid = [], False
        return OK

    def _on_exec(self, name: bytes) -> bytes:
        if self._queue is None:
            raise CommandFailed(f"ERR {name.decode()} without MULTI")
        queue, self._queue = self._queue, None
        self._recorder.set_time(self._lane.time_us)
        has_changed = self._watcher is not None and self._watcher.call_all([[b"MULTI"], [b"EXEC"]])[1] is None
        self.unwatch()
        if name == b"DISCARD":
            return OK
        if self._is_queue_invalid:
            raise CommandFailed("EXECABORT Transaction discarded because of previous errors.")
        if has_changed:
            return self.no_data
        return b"*%d\r\n" % len(queue) + b"".join(map(self.answer, queue))

    _on_discard = _on_exec

    def _on_watch(self, *command: bytes) -> bytes:
        if self._queue is not None:
            raise CommandFailed("ERR WATCH inside MULTI is not allowed")
        self._watcher = self._watcher or Connection(self._recorder.socket_path, COMMAND_TIMEOUT_S)
        self._recorder.set_time(self._lane.time_us)
        self._watcher.call_all([[b"SELECT", b"%d" % self._database], command])
        return OK

    def _on_unwatch(self, _: bytes) -> bytes:
        self.unwatch()
        return OK

    # ── the connection ──

    def _on_select(self, _: bytes, number: bytes) -> bytes:
        if not (number.isdigit() and len(number) < 10 and int(number) < DATABASES):
            raise CommandFailed("ERR DB index is out of range")
        self._database = int(number)
        return OK

    def _on_hello(self, _: bytes, *arguments: bytes) -> bytes:
        if arguments and arguments[0] not in (b"2", b"3"):
            raise CommandFailed("NOPROTO unsupported protocol version")
        for at in (1, 3):  # SETNAME may come first.
            if len(arguments) > at + 2 and arguments[at].upper() == b"AUTH":
                self._on_auth(b"AUTH", *arguments[at + 1 : at + 3])
                break
        if not self._is_admitted:
            raise CommandFailed(_NOT_ADMITTED)
        self._protocol = int(arguments[0]) if arguments else self._protocol
        if len(arguments) > 2 and arguments[-2].upper() == b"SETNAME":
            self._name = arguments[-1]
        server = {b"server": b"redis", b"version": self._recorder.version, b"proto": self._protocol, b"id": 1}
        return encode({**server, b"mode": b"standalone", b"role": b"master", b"modules": []}, self._protocol)

    def _on_client(self, _: bytes, action: bytes, *arguments: bytes) -> bytes:
        action = action.upper()
        if action == b"SETNAME" and len(arguments) == 1:
            self._name = arguments[0] or None
        elif action in (b"GETNAME", b"ID"):
            return encode(1 if action == b"ID" else self._name, self._protocol)
        elif action not in (b"SETINFO", b"NO-EVICT", b"NO-TOUCH"):
            raise CommandFailed("ERR " + _REFUSAL % ("CLIENT " + action[:64].decode(errors="replace")))
        return OK

    def _on_auth(self, _: bytes, *arguments: bytes) -> bytes:
        *user, password = arguments
        if not (user or self._password):
            raise CommandFailed(_NO_PASSWORD)
        if user not in ([], [b"default"]) or (self._password and not hmac.compare_digest(password, self._password)):
            raise CommandFailed("WRONGPASS invalid username-password pair or user is disabled.")
        self._is_admitted = True
        return OK

    def _on_reset(self, _: bytes) -> bytes:
        for topic in list(self.subscriber.topics):
            self._channels.unsubscribe(self.subscriber, topic)
        self.unwatch()
        self._queue, self._name, self._database, self._protocol = None, None, 0, 2
        self._is_admitted = not self._password
        return b"+RESET\r\n"

    def _on_quit(self, *_: bytes) -> bytes:
        self.has_quit = True
        return OK

    def _on_info(self, *_: bytes) -> bytes:
        text = _INFO % self._recorder.version
        return encode(text) if self._protocol == 2 else b"=" + encode(b"txt:" + text)[1:]

    def _on_wait(self, *_: bytes) -> bytes:
        return encode(0)


def _with_prelude(script: bytes) -> bytes:
    """Put order.lua in front of a script. A `#!` line with flags must stay the first."""
    start = script.find(b"\n") + 1 if script.startswith(b"#!") else 0
    return script[:start] + _PRELUDE + script[start:]
