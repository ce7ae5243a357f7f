"""Tests of `spare service rehearse`."""
