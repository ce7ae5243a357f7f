"""Runs domains as virtual machines, containers or child processes.

In:     define, start, suspend, resume, destroy and observe, by domain id (`interface.Hypervisor`).
Out:    observations and lifecycle events.
Owns:   domain XML, overlay disks, the connection to libvirt, the private libvirtd with the containers' mounts and
        cgroups, and the child processes of the `subprocess` driver.
Never:  decides the role of a domain; talks to the wrapper (`replica_manager.server.domains` does that).
Source: SPARE §4.2.2, §4.6.1.

`selection` opens the configured driver. `libvirt_hypervisor` runs virtual machines (`qemu`) or containers (`lxc`), and
`subprocess_driver` runs child processes. Only `libvirt_driver` imports libvirt.
"""
