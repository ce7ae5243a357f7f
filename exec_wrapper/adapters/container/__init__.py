"""Runs a service's application in an unpacked container image, with `chroot`.

In:     the image's tree, which is untrusted, and the description's `container`.
Out:    processes that see the tree as they would in Docker, together with the shim and its hooks.
Owns:   the mounts in the tree, the privileges of its processes, and the changes that the setup makes to it.
Never:  follows a link of the image outside the tree.
Source: the OCI image specification, "Conversion to OCI Runtime Configuration".

`tree` reads and writes the image's files, and `preparation` adapts them during the build. `runtime` starts processes,
with the mounts of `view` and the capabilities of `privileges`. `server` finds out what an entry point has started.
"""
