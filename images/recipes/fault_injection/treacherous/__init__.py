"""A fault-injecting layer around an ordinary wrapper. It behaves correctly until it receives a fault command.

In:     the requests and updates of an ordinary service, some of which carry a fault command (`orders`).
Out:    the service's responses, altered as the fault commands specify.
Owns:   the fault commands that this domain has received, and the file that stores them.
Never:  affects a domain that no command targets; is included in an image without `fault_injection = true`.
Source: docs/threat-model.md; docs/internals/contributing.md.

In a guest this is a top-level package (`python3 -m treacherous`), and on the host a subpackage of `images`, so all
imports within it are relative. In identifiers, an *order* is a fault command.
"""
