"""The gateway: the client of a cell that delivers its mail and makes its outside calls. `core` decides, without I/O."""
