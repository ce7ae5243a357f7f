"""The operator's interface to a running server: control socket, status, metrics and health check.

In:     requests on the control socket, HTTP requests on the admin address.
Out:    status documents, event streams, metrics, commands for the core, health events and alarms.
Owns:   the control socket, the management port, the HTTP thread, and the child processes that mask evidence.
Never:  lets a failing request stop the server.
"""
