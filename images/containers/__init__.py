"""The container image that a service description names in `[container]`.

In:     a source that skopeo reads, or a Dockerfile. The image is untrusted.
Out:    one archive with the image's files, its digest and its configuration; the description with that configuration.
Owns:   the catalog's `.container-images`: those archives, and the digest to which each source is pinned.
Never:  speaks to a registry or applies a layer itself, follows a link of an image on this machine, or keeps an unpacked
        tree.
Source: docs/internals/design/images.md#container-images; the OCI Image Format Specification.
"""
