"""What host tools run, look for and read in the image of a described service.

A host and an image may be of different releases, so these names are fixed.
"""

ADAPTER_COMMAND = ("python3", "-m", "exec_wrapper.adapters")
DESCRIBE_COMMAND = ("python3", "-m", "exec_wrapper.adapters.describe")
OUTSIDE_DOMAIN_VARIABLE = "SPARE_OUTSIDE_DOMAIN"
"""Set in a build and in a temporary instance, where the guest's root user is that of the host."""
GUARD_VARIABLE = "SPARE_GUARDS_FILES"
"""If set, a temporary instance refuses writes outside the stores, as a domain does."""

NOTES_LOGGER = "exec_wrapper.adapters.dumps"
"""The host shows the lines of this logger to the operator."""
SERVICE_LOGGER = "exec_wrapper.adapters.service"
"""The image builder shows the setup steps that this logger announces."""

CONTAINER_DIGEST_PATH = "/etc/spare/container-digest"
"""Holds the digest of the image of `[container]`."""

AUTHORITY_PATH = "/usr/local/share/ca-certificates/spare-outside.crt"
"""The authority that has signed the adapter's certificate for outside hosts."""
AUTHORITY_LISTS = ("cacert.pem", "cacerts.pem", "cacerts.txt", "ca-bundle.crt", "ca-certificates.crt")
"""What libraries call their own lists of authorities: certifi, botocore, httplib2, Excon, WordPress, Stripe."""

RESOLVER_PATH = "/etc/spare/resolv.conf"
"""If the service may call any public host, the build moves this file to /etc, and copies it into a container."""

PHP_SESSIONS = "/var/lib/php/sessions"
"""A state directory of each service in PHP. The official PHP images would keep their sessions in /tmp."""
