"""Stands in for the steps of a build that need Debian's packages. The catalog, reuse and publication are real."""

import random

from msgspec.structs import replace

from images import build
from images.manifest import IMAGE_FILES
from images.wheels import NO_WHEELS
from tests.images.image_directories import manifest_of


def replacements(draw: random.Random) -> list[tuple[object, str, object]]:
    def run_steps(definition, inputs, catalog, workshop, _layers):
        """Debian may have published other packages since the last build."""
        (result := workshop.directory / "image").mkdir()
        packages = draw.randrange(2)
        for name in IMAGE_FILES:
            (result / name).write_text(f"{name} {packages}")
        return build._publish(definition, inputs, catalog, result, None, NO_WHEELS)

    def describe(definition, inputs, _kernel, _wheels, _files, rootfs):
        return replace(manifest_of(definition.name, rootfs.parent, fault_injection=False), input_digest=inputs.digest)

    absent = [(build, name, lambda *_: None) for name in ("check_tools", "_check_space", "shared_cache")]
    return [*absent, (build, "_run_steps", run_steps), (build, "describe_image", describe)]
