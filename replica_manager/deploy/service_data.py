"""Moves a service's data into a cell and out of it, in the service's own formats. See docs/serve/move-data.md."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from images.services.nfs_image import settings_of
from replica_manager.admin.cell_view import look_at_servers
from replica_manager.admin.hostile_text import safe_text
from replica_manager.admin.local_catalog import local_catalog
from replica_manager.config.schema import Config
from replica_manager.deploy.import_state import read_import
from replica_manager.deploy.interface import Deployment, Operator
from replica_manager.deploy.last_writes import replace_state
from replica_manager.deploy.machine.former_state import require_settled
from replica_manager.deploy.machine.state_disks import attach_state_disks
from replica_manager.protocol.control_errors import ControlUnavailable, RequestRefused
from replica_manager.protocol.health import Kind
from replica_manager.services.cell_gateway import configured_gateway
from replica_manager.services.errors import ServiceError
from replica_manager.state.export import export_state
from replica_manager.state.loading import running_images
from replica_manager.state.moving import Commands, Mover, Target, find_sources, require_absent, scratch_directory
from replica_manager.state.nfs.moving import NfsMover, command_quota_bytes, find_tree
from replica_manager.state.rescue.completeness import doubt_of_disks
from replica_manager.state.rescue.disks import Rescue, local_disks, unreadable_storage
from replica_manager.state.rescue.nfs_disks import rescue_tree
from replica_manager.state.standby.roles import require_unpaired


def open_mover(config: Config, operator: Operator, image: str = "", paths: tuple[str, ...] = ()) -> Mover | NfsMover:
    """Return what converts between the service's data and state files, with `image` or else the cell's."""
    report = operator.progress()
    if quota_bytes := command_quota_bytes(config):
        return NfsMover(quota_bytes, report, paths=paths)
    name = image or config.service.image or config.server[0].image
    if not name:
        raise operator.usage_error(
            "The configuration sets no image. This command needs an image built from a service description."
        )
    catalog = local_catalog(config)
    found = catalog.resolve(name, is_fault_injection_allowed=True)
    nfs = settings_of(found.manifest)
    if paths and not nfs:
        raise operator.usage_error("--path applies only to an NFS site.")
    return NfsMover(nfs.quota_mib << 20, report, found.image_id, paths) if nfs else Mover(catalog, found, report)


def open_migrator(config: Config, operator: Operator, image: str = "") -> Mover | NfsMover:
    """Like `open_mover`, for a migration, which needs an image."""
    mover = open_mover(config, operator, image)
    if not mover.image_id:
        raise operator.usage_error("This cell has no image. Stop it, change [service] command, and start it again.")
    return mover


class SiteData(NamedTuple):
    """The data of an existing site, as the arguments of `spare service import` name it."""

    directory: Path | None
    sql: tuple[str, ...]
    files: tuple[str, ...]
    redis: tuple[str, ...]
    commands: Commands


def convert(config: Config, operator: Operator, data: SiteData) -> Callable[[Path], str]:
    """Check the sources. Return a function that writes them to a state file, and returns its digest."""
    mover = open_mover(config, operator)
    if isinstance(mover, NfsMover):
        if data.sql or data.redis or data.commands:
            raise operator.usage_error("An NFS site holds only files. Leave out --sql, --redis and --run.")
        tree = find_tree(data.directory, data.files)
        return lambda file: mover.import_tree(tree, Target.of(config, file))
    sources = find_sources(mover.description, data.directory, data.sql, data.files, data.redis)
    return lambda file: mover.import_site(sources, data.commands, Target.of(config, file))


def import_data(deployment: Deployment, data: SiteData, *, fresh: bool) -> bool:
    """Start the cell with the data. Return the result of `Deployment.replace_state`."""
    config, operator = deployment.local_config(), deployment.operator
    # The conversion may take long, so the refusals come first.
    require_unpaired(config)
    deployment.replaces_state(fresh=fresh)
    write = convert(config, operator, data)
    configured_gateway(config)
    with scratch_directory(config.path.parent) as scratch:
        file = scratch.absolute() / "imported.state"
        state = read_import(config, file, write(file), lambda _: None)
        return replace_state(deployment, state, "start it with the imported data", fresh=fresh)


class Dump:
    """Writes the service's data to a new directory. Each method returns False if the dump may be incomplete."""

    def __init__(self, config: Config, operator: Operator, directory: Path, image: str, paths: tuple[str, ...]) -> None:
        require_absent(directory)
        self._config = config
        self._operator = operator
        self._directory = directory
        self._image = image
        self._paths = paths

    def from_file(self, state: Path) -> bool:
        """Dump a state file."""
        return self._write(self._mover(self._image), state)

    def from_cell(self) -> bool:
        """Dump the state that the replicas agree on, or read the disks on this machine if that fails."""
        config = self._config
        kinds = {condition.kind for condition in look_at_servers(config).conditions()}
        if Kind.UPDATE_NOT_APPLIED in kinds and kinds & {Kind.REPLICA_MISSING, Kind.SERVER_MISSING}:
            # An export would wait for repairs that may never succeed.
            return self._fall_back(ServiceError("A replica could not apply an update, and has not been replaced."))
        with scratch_directory(self._directory.parent) as scratch:
            try:
                mover = self._mover(self._image or running_images(config)[0])
                export_state(config, scratch / "exported.state", self._operator.progress())
                return self._write(mover, scratch / "exported.state")
            except (ControlUnavailable, RequestRefused, ServiceError) as error:
                if isinstance(error, RequestRefused) and Kind.UPDATE_NOT_APPLIED not in kinds:
                    raise
                failure = error
        return self._fall_back(failure)

    def _fall_back(self, failure: Exception) -> bool:
        config = self._config
        require_settled(config)
        if config.cell.state_disk_mib:
            attach_state_disks(config, self._operator.progress())
        disks = local_disks(config)
        if not disks:
            if config.cell.kind == "hosts":
                self._operator.note("To read the data from the disks of a server, run this command on its host.")
            raise failure
        self._operator.note(f"{safe_text(str(failure))}\nReading the disks of the domains instead.")
        return self.from_disks(disks, are_named=False)

    def from_disks(self, disks: Sequence[Path], *, are_named: bool) -> bool:
        """Dump the newest state on these disks of domains. `are_named` says that the operator has chosen them."""
        config, mover, report = self._config, self._mover(self._image), self._operator.progress()
        if isinstance(mover, NfsMover):
            rescued = rescue_tree(config, mover, disks, self._directory, report)
        else:
            rescued = Rescue(config, mover, report).dump(disks, self._directory)
        self._operator.show("\n".join(map(str, rescued.paths)))
        source = rescued.source
        lines = [f"The data is from {source.disk.name}, and has every write before request {source.cursor}."]
        if rescued.confirmed_by:
            lines.append(f"The same data is on {', '.join(disk.name for disk in rescued.confirmed_by)}.")
        if is_unconfirmed := len(rescued.confirmed_by) < config.cell.f:
            lines.append("warning: too few other disks confirm it, so a faulty domain could have changed it")
        gaps = [] if are_named else list(unreadable_storage(config))
        if config.cell.kind == "hosts":
            gaps.append("the disks of another host may reach further")
        if not source.is_live:
            gaps.append("the disk has only a journal")
        flushes = not isinstance(mover, NfsMover)
        if doubt := doubt_of_disks(config, source.cursor, self._directory.parent, flushes=flushes):
            gaps.append(doubt)
        lines += [f"warning: {gap}, so later writes may be missing" for gap in gaps]
        if doubt and not are_named:
            lines.append("To get them from the servers' logs, start the cell and dump it again.")
        self._operator.note("\n".join(lines))
        return self._has_all_paths(mover) and not gaps and (are_named or not is_unconfirmed)

    def _mover(self, image: str) -> Mover | NfsMover:
        return open_mover(self._config, self._operator, image, self._paths)

    def _write(self, mover: Mover | NfsMover, state: Path) -> bool:
        self._operator.show("\n".join(map(str, mover.dump(state, self._directory))))
        return self._has_all_paths(mover)

    def _has_all_paths(self, mover: Mover | NfsMover) -> bool:
        if not isinstance(mover, NfsMover) or not mover.missing_count:
            return True
        hint = "To get a refused file, dump it with --path to another file system."
        self._operator.note(f"warning: paths that are missing or altered: {mover.missing_count}. {hint}")
        return False
