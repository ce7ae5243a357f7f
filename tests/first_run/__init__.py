"""A new user's first commands, on a Debian that has only git, make, Python and Node.js."""
