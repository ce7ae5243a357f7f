"""Tests of agreement, with plain values or with a cell whose messages the test delivers one by one."""
