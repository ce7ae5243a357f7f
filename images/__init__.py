"""Guest images: their recipes, the builder, the catalog, and signed approvals.

In:     a recipe (`recipes/NAME.toml`) or a service description (`services`); Debian packages from the mirrors that this
        machine's apt uses; wheels pinned by hash; the project's own packages.
Out:    an image: a root file system archive, kernel, initrd and disk, and a manifest with their digests. Containers use
        an unpacked copy of the archive. Child processes use a directory with one version of a program.
Owns:   the catalog directory, and the init scripts of a domain (`guest/`).
Never:  mounts anything on the host, leaves a process or a half-built image behind, trusts a file whose digest it has
        not checked, or hard-codes a mirror.
Source: docs/operate/settings-and-images.md; `build` gives the reasons for the format.
"""
