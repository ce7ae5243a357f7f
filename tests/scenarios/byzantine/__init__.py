"""Attacks on the Byzantine modes. Each test runs with all rules, and again without the rule that stops it."""
