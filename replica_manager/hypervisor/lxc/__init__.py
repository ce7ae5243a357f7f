"""Domains as containers under libvirt's LXC driver. `containers.Containers` is the entry point.

Owns: each server's private libvirtd, and the containers' XML, overlay file systems and cgroups.

Containers run at native speed, but share the host's kernel and so isolate less than virtual machines.
"""
