"""The control methods for this server's image catalog, which a command on another machine cannot read."""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from images.errors import ImageError
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import image_name, open_catalog
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import Control, Handler
lazy from images.approval_files import read_files, store_signed


def image_handlers(config: Config, server: int) -> dict[str, Handler]:
    """Return the handlers. They read and hash files, in one thread of their own so as not to delay the server."""
    executor = ThreadPoolExecutor(1, "image-requests")

    def image(wanted: str) -> str:
        return image_name(config, server, wanted)

    def approvals() -> dict[str, bytes]:
        return dict(read_files(open_catalog(config)))

    def add_approval(content: str) -> str:
        return store_signed(open_catalog(config), config.cell.name, config.approval.public_key, content.encode())

    return (
        Control.image.served_by(_in_thread(executor, image))
        | Control.approvals.served_by(_in_thread(executor, approvals))
        | Control.add_approval.served_by(_in_thread(executor, add_approval))
    )


def _in_thread[**ParametersP, ResultT](
    executor: ThreadPoolExecutor, action: Callable[ParametersP, ResultT]
) -> Callable[ParametersP, Awaitable[ResultT]]:
    async def handle(*values: ParametersP.args, **named: ParametersP.kwargs) -> ResultT:
        try:
            return await asyncio.get_running_loop().run_in_executor(executor, partial(action, *values, **named))
        except ImageError as error:
            raise RequestRefused("image_error", str(error), error.hint) from error
        except OSError as error:
            raise RequestRefused("failed", f"the image catalog cannot be used: {error}") from error

    return handle
