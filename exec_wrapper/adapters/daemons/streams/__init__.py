"""The connections of a kept server that outlast their requests. See docs/internals/rules/streams.md."""
