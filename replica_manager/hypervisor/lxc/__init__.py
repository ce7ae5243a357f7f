"""Domains as containers under libvirt's LXC driver. `containers.Containers` is the entry point.

Owns: each server's private libvirtd, and the containers' XML, overlay file systems and cgroups.

Containers run at native speed, but share the host's kernel and so isolate less than virtual machines.

Emulation would dominate any measurement, so images can also run as containers; virtual machines remain the default.
Each server has its own libvirtd, so servers fail independently. SPARE freezes containers through control groups
itself, because libvirtd stops responding after a container is killed, just when a passive replica must resume. A boot
checks a fingerprint of file metadata, since hashing all content would take longer than the boot.
"""
