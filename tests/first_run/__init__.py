"""A new user's first commands, on a Debian that has only git, make and python3-venv."""
