"""`measured_cell` and its argument, at the path that docs/reference/python-api.md gives to users' programs."""

from benchmarks.harness.cell import MeasuredPlan, measured_cell

__all__ = ["MeasuredPlan", "measured_cell"]
