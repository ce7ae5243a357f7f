"""Programs in Go, which bypass the shim and have a generator of their own.

They run under the supervisor, which answers their system calls. `binary` recognizes them, `patching` changes their
generator, and `preparation` does that during the setup of an image. `commands` runs those that are no servers.
"""
