"""Makes this process and its children trust the host's certificate authorities.

A Python that brings its own OpenSSL looks for them below the place where it was built.
"""

import os
lazy import ssl

_DIRECTORY = "/etc/ssl/certs"
_BUNDLE = f"{_DIRECTORY}/ca-certificates.crt"


def trust_host_authorities() -> None:
    """Set `SSL_CERT_FILE` to the host's bundle, unless the user has set it.

    `SSL_CERT_DIR` stays unset. The operator's commands would inherit it, and Debian 12's curl then ignores the file.
    """
    if os.path.exists(_BUNDLE):
        os.environ.setdefault("SSL_CERT_FILE", _BUNDLE)


def add_host_directory(context: ssl.SSLContext) -> None:
    """Make `context` also trust the host's directory of authorities, unless the user has named another."""
    if "SSL_CERT_DIR" not in os.environ:
        context.load_verify_locations(capath=_DIRECTORY)
