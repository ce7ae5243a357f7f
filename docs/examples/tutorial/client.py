"""Sends one HTTP request and prints the reply. Any other client, such as curl, works as well."""

import argparse
import sys
from http.client import HTTPConnection

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("method", choices=["GET", "PUT"])
parser.add_argument("url", metavar="ADDRESS:PORT/PATH")
parser.add_argument("body", nargs="?", type=str.encode)
arguments = parser.parse_args()

address, _, path = arguments.url.partition("/")
try:
    connection = HTTPConnection(address)
    connection.request(arguments.method, f"/{path}", arguments.body)
    sys.stdout.buffer.write(connection.getresponse().read())
except OSError as error:
    sys.exit(f"{address} does not answer ({error}); check that the proxy is running")
