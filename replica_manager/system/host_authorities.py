"""Makes this process and its children trust the host's certificate authorities.

A Python that brings its own OpenSSL looks for them below the place where it was built.
"""

import os

_PLACES = {"SSL_CERT_FILE": "/etc/ssl/certs/ca-certificates.crt", "SSL_CERT_DIR": "/etc/ssl/certs"}


def trust_host_authorities() -> None:
    """Set OpenSSL's variables to the host's store, unless the user has set them."""
    for variable, place in _PLACES.items():
        if os.path.exists(place):
            os.environ.setdefault(variable, place)
