"""Tests of the compiled modules. All other tests import the source, but the servers that they start run compiled."""
