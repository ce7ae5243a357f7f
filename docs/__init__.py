"""The manual, and the programs that generate its reference pages and diagrams."""
