"""Unmodified HTTP services as images.

In: a description (`service.toml`), the files beside it, and the site's secrets.
Out: an image definition for the builder, whose guest runs the generic adapter.
Owns: the format of descriptions, the presets, and the examples in the subdirectories.
Never: builds anything itself, or contains code of the services that it describes.
"""
