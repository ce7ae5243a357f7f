"""Tests of the NFS service through the NFS client of Linux."""
