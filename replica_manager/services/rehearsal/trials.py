"""Repeats a rehearsal with other settings, without building another image.

The settings that are tried affect only the compiled description and the choice of stores, so both are replaced on the
overlay of an instance. A build would also generate new keys and passwords, which the recorded requests do not fit.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from exec_wrapper.protocol.description import CONTAINER_ROOT, DESCRIPTION_PATH
from images.catalog import Catalog, Image
from images.container_root import sandbox_root
from images.errors import ImageError
from images.services.compiler import compile_description
from images.services.schema import ServiceDescription
from replica_manager.config.findings import ConfigError
from replica_manager.records.state_files.state_file import StateFile
from replica_manager.services.description_check import load_description
from replica_manager.services.errors import InstanceFailed, ServiceError
from replica_manager.services.instance import Instance
from replica_manager.services.rehearsal import places
from replica_manager.services.rehearsal.cures import Remedy, Run, Search
from replica_manager.services.rehearsal.findings import Cause, Finding, Result
from replica_manager.services.rehearsal.outside import CannedGateway
from replica_manager.services.rehearsal.remedies import propose
from replica_manager.services.rehearsal.runner import InitialState, Rehearsal, Retest
from replica_manager.services.rehearsal.session import Session
from replica_manager.services.rehearsal.settings import Setting, with_settings
from replica_manager.services.site import Site

_REDESCRIBE: Final = ("python3", "-m", "exec_wrapper.adapters.redescribe")
_CERTAIN: Final = ("state_exclude", "drop_headers")
"""These end a divergence by construction, and not by chance."""


@dataclass(frozen=True)
class Trials:
    """All that is needed to repeat one rehearsal."""

    site: Site
    path: Path
    text: str
    """The description in `path`, from which `image` was built."""
    catalog: Catalog
    image: Image
    gateway: CannedGateway
    session: Session
    state: StateFile | None
    _descriptions: dict[tuple[Setting, ...], ServiceDescription] = field(default_factory=dict)

    def search(self, first: Result, report: Callable[[str], None]) -> Search:
        """Return a search for the settings that cure the findings of `first`. It has not yet run."""
        return Search(first, self._propose, partial(self._rehearse, report=report), report)

    def _propose(self, finding: Finding, run: Run) -> list[Remedy]:
        service = self._described(run.settings)
        root = self._in_image(CONTAINER_ROOT if service.container else "/")
        return propose(finding, run.result, service, root)

    def _rehearse(
        self, settings: Sequence[Setting], before: Result, targets: Sequence[Finding], report: Callable[[str], None]
    ) -> Result:
        """Repeat the session with `settings`. Each instance is a copy of a template whose description was replaced."""
        old, new = (asdict(compile_description(self._described(added))) for added in ((), settings))
        built = json.loads(self._in_image(str(DESCRIPTION_PATH)).read_bytes())
        initial = InitialState.of(self.state) if self.state else None
        with Instance(self.catalog, self.image) as template:
            if initial:
                wrapper = template.start().connect()
                wrapper.set_state(1, initial.parts, initial.state_format)
                wrapper.sync()
                template.stop()
            done = template.run(_REDESCRIBE, check=False, input=json.dumps(carry_over(old, new, built)).encode())
            if done.returncode:
                raise InstanceFailed(places.inner(done.stderr.decode(errors="replace").strip().rpartition("\n")[2]))
            is_certain = bool(settings) and settings[-1].key[-1] in _CERTAIN
            rehearsal = Rehearsal(
                lambda: Instance(self.catalog, self.image).with_files_of(template),
                gateway=replace(self.gateway, contacts={}),
                retest=Retest(before.divergences, targets, is_certain),
                report_progress=report,
            )
            initial = initial and initial._replace(is_loaded=True)
            result = rehearsal.run(lambda running: self.session.replay(running.send), initial)
        result.warnings += [warning for warning in before.warnings if warning.cause is Cause.COVERAGE]
        return result

    def _described(self, settings: Sequence[Setting]) -> ServiceDescription:
        if (key := tuple(settings)) in self._descriptions:
            return self._descriptions[key]
        try:
            description = load_description(self.path, with_settings(self.text, settings))
            self._descriptions[key] = replace(self.site, description=description).resolved(self.catalog).description
            return self._descriptions[key]
        except ConfigError as error:
            first = next(finding for finding in error.findings if finding.severity == "error")
            raise ServiceError(first.message) from error
        except ImageError as error:
            raise ServiceError(str(error)) from error

    def _in_image(self, path: str) -> Path:
        return sandbox_root(self.catalog, self.image).resolve() / path.lstrip("/")


def carry_over(old: Any, new: Any, built: Any) -> Any:
    """Make the changes from `old` to `new` in `built`, which is `old` with what the image's setup has added to it."""
    if old in (new, built):
        return built if old == new else new
    if all(isinstance(value, dict) for value in (old, new, built)):
        kept = {key: value for key, value in built.items() if key not in old}
        return kept | {key: carry_over(old.get(key), value, built.get(key)) for key, value in new.items()}
    if all(isinstance(value, list) and all(isinstance(item, dict) for item in value) for value in (old, new, built)):
        olds, builts = ({item.get("name"): item for item in items} for items in (old, built))
        return [carry_over(olds.get(item.get("name")), item, builts.get(item.get("name"))) for item in new]
    return new
