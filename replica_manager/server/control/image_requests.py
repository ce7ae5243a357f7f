"""The control methods for this server's image catalog, which a command on another machine cannot read."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from images.errors import ImageError
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import image_name, open_catalog
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.server.control.control_socket import Handler


def image_handlers(config: Config, server: int) -> dict[str, Handler]:
    """Return the handlers. They read and hash files, in one thread of their own so as not to delay the server."""
    executor = ThreadPoolExecutor(1, "image-requests")

    def image(parameters: dict[str, Any]) -> str:
        """Return the `NAME-DIGEST` of the image that this server would boot for `wanted`."""
        return image_name(config, server, str(parameters.get("wanted")))

    def approvals(_parameters: dict[str, Any]) -> dict[str, bytes]:
        """Return the approval files by name."""
        from images.approval_files import read_files

        return dict(read_files(open_catalog(config)))

    def add_approval(parameters: dict[str, Any]) -> str:
        """Store the approval or revocation `content` if the cell's key has signed it. Return the file's name."""
        from images.approval_files import store_signed

        content = str(parameters.get("content")).encode()
        return store_signed(open_catalog(config), config.cell.name, config.approval.public_key, content)

    return {action.__name__: _in_thread(executor, action) for action in (image, approvals, add_approval)}


def _in_thread(executor: ThreadPoolExecutor, action: Handler) -> Handler:
    async def handle(parameters: dict[str, Any]) -> Any:
        try:
            return await asyncio.get_running_loop().run_in_executor(executor, action, parameters)
        except ImageError as error:
            raise RequestRefused("image_error", str(error), error.hint) from error
        except OSError as error:
            raise RequestRefused("failed", f"the image catalog cannot be used: {error}") from error

    return handle
