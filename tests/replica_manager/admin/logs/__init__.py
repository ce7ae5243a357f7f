"""Tests of `replica_manager.admin.logs`."""
