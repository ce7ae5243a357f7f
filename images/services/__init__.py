"""Turns descriptions of unmodified HTTP services into image definitions.

In:     a description (`service.toml`), the files next to it, and the site's secrets.
Out:    an image definition for the builder, whose guest runs the generic adapter.
Owns:   the format of descriptions, the presets, and the examples in the subdirectories.
Never:  builds anything itself, or contains code of the services that it describes.
"""
