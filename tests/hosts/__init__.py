"""Cells on guests with systemd and sshd, installed from the Debian package and run with the real commands."""
