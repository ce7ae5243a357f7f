"""Domains as QEMU virtual machines under libvirt. `virtual_machines.VirtualMachines` is the entry point.

Owns: the domain XML, qcow2 overlays, the choice between KVM and emulation, and the confinement of QEMU processes.
"""
