"""Converts a compose project into a service description.

In: compose files and the files that they name, through `project.Files`; the shell's variables; the operator's choices.
Out: the values of `service.toml`, the secrets, and a note for each key that was dropped or refused.
Never: does I/O, which is in `compose_site`, or puts a password into a description or a note.
Source: the Compose Specification. Where it is silent, files are read as `docker compose config` reads them.

`project` reads the files, with `document`, `variables` and `forms`. `roles` decides what each service is.
`conversion` builds the description, with `stores`, `mounts`, `jobs`, `network` and `passwords`.
"""
