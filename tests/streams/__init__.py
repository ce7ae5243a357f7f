"""Clients on WebSockets, event streams and long polls, against a chat server in a real cell."""
