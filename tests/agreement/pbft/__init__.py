"""Tests of Byzantine agreement, on replicas that run in lockstep."""
