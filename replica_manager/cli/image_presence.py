"""Checks that the catalog has an image that a server may boot."""

from replica_manager.config.schema import Config, ServerSection
from replica_manager.hypervisor.boot_image import image_name


def image_problem(config: Config, server: ServerSection) -> tuple[str, str] | None:
    """Return an error message and a hint if the image of `server` cannot be used, otherwise `None`."""
    from images.errors import ImageError

    try:
        image_name(config, server.id, server.image)
    except ImageError as error:
        return str(error).rstrip("."), error.hint.rstrip(".")
    return None
