"""Mail and outside calls from end to end: a service in a cell, the gateway, and the remote side."""
