"""A feed reader. `/add?URL` stores a feed's titles, and `/notify?URL` posts them. Other paths make test calls."""

import hashlib
import select
import socket
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import dns.resolver
import pycares

TITLES = Path("/var/lib/reader/titles")


def add(url: str) -> str:
    with urllib.request.urlopen(url) as feed:
        titles = [title.text for title in ElementTree.parse(feed).iterfind(".//item/title")]
    with TITLES.open("a") as file:
        print(*titles, sep="\n", file=file)
    return TITLES.read_text()


def notify(url: str) -> str:
    with urllib.request.urlopen(url, TITLES.read_bytes()) as reply:
        return str(reply.status)


def curl(url: str) -> str:
    return subprocess.check_output(["curl", "--silent", url], text=True)


def certificate(host: str) -> str:
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    with context.wrap_socket(socket.create_connection((host, 443)), server_hostname=host) as connection:
        return hashlib.sha256(connection.getpeercert(binary_form=True)).hexdigest()


def resolve(host: str) -> str:
    """Ask the C library, and two resolvers that do not use it."""
    found, channel = [socket.gethostbyname(host), dns.resolver.resolve(host)[0].address], pycares.Channel()
    channel.query(host, pycares.QUERY_TYPE_A, lambda records, error: found.append(records[0].host))
    for descriptor in select.select(channel.getsock()[0], [], [], 20)[0]:
        channel.process_fd(descriptor, pycares.ARES_SOCKET_BAD)
    return " ".join(found)


def loop(host: str) -> str:
    """Call a port on which the service itself listens."""
    with socket.create_server(("", 8080)):
        socket.create_connection(("127.0.0.1", 8080)).close()
        socket.create_connection((host, 8080)).close()
    return "reached itself"


def application(environment: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
    action = {one.__name__: one for one in (add, notify, curl, certificate, resolve, loop)}
    try:
        text = action.get(environment["PATH_INFO"][1:], str)(environment["QUERY_STRING"])
    except urllib.error.HTTPError as error:
        text = f"{error.code} {error.read().decode()}"
    except OSError as error:
        text = str(error)
    start_response("200 OK", [])
    return [text.encode()]
