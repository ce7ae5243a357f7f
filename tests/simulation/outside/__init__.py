"""Simulates mail and outside calls: the real ledger and real gateway cores, around a small shop and an abstract cell.

The cell orders requests, executes them before they are stable, and rewinds. Voting itself is left to the other
simulators: here a lying replica is outvoted, but leaks every message that it sees. The terminator, the stores and the
gateway's shell are not simulated.
"""
