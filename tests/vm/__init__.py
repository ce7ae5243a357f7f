"""Whole cells of real virtual machines or containers on this machine, through the operator's commands."""
