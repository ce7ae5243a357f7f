"""Runs the simulator with the compiled modules. The options are those of `python -m tests.simulation`."""

import runpy

import tests.compiled.active  # noqa: F401

runpy.run_module("tests.simulation", run_name="__main__")
