"""Errors of the `images` package. Each has a one-sentence message for the operator and an optional hint."""


class ImageError(Exception):
    """Base class of this package's errors.

    Attributes:
        hint: what the operator can do about the error; one sentence, or empty.
    """

    def __init__(self, message: str, hint: str = "") -> None:
        """Store the hint separately from the message, so that a caller can print them on two lines."""
        super().__init__(message)
        self.hint = hint


class RecipeInvalid(ImageError):
    """Raised when a recipe contains an error; nothing was built. For a missing recipe, see `RecipeUnknown`."""


class RecipeUnknown(ImageError):
    """Raised when the requested recipe or variant does not exist."""


class BuildToolMissing(ImageError):
    """Raised before a build if the user is not root or a program is missing. The hint names the package to install."""


class BuildFailed(ImageError):
    """Raised when a build step fails; the catalog is unchanged. For a full disk, see `DiskFull`.

    Attributes:
        output: the last lines that the failed program wrote.
    """

    def __init__(self, message: str, hint: str = "", output: tuple[str, ...] = ()) -> None:
        super().__init__(message, hint)
        self.output = output


class DiskFull(ImageError):
    """Raised when a build has run, or would run, out of space; the catalog is unchanged."""


class ImageUnknown(ImageError):
    """Raised when the catalog has no image with the requested name or digest, or a digest prefix is ambiguous."""


class ImageRefused(ImageError):
    """Raised for a fault-injecting image where fault injection is not allowed, and for an invalid program image."""


class ImageTooOld(ImageRefused):
    """Raised for an image that is older than the previous release."""


class ImageCorrupt(ImageError):
    """Raised when a file of an image does not match its digest. The image must not be booted."""


class ImageNotApproved(ImageError):
    """Raised when a cell requires approval and the image has none, or the approvals are incomplete or invalid."""


class ApprovalKeyRefused(ImageError):
    """Raised when the operator's private key cannot be created, or is missing, accessible to others, or not Ed25519."""
