"""The pure core of a server in the modes `pbft` and `rebft`: the interface of this package."""

from collections.abc import Callable, Iterable, Sequence

from agreement.pbft.certificates import Signatures
from agreement.pbft.membership import Membership
from agreement.pbft.messages import Request
from agreement.pbft.replica import Replica
from exec_wrapper.protocol.wire import FromWrapper, WrapperHello
from replica_manager.byzantine.client_messages import ToServer
from replica_manager.byzantine.messages import Manifest, PeerMessage
from replica_manager.byzantine.output import Output
from replica_manager.byzantine.settings import Settings
from replica_manager.byzantine.status import CoreStatus, Explanation
from replica_manager.core.execution.power import PowerAction
from replica_manager.protocol.identifiers import DomainId


class ByzantineCore:
    """Orders and executes requests. Inputs are method calls; `take_output` returns the work."""

    replica: Replica

    def __init__(
        self,
        own: int,
        first: Membership,
        signatures: Signatures,
        settings: Settings,
        scan: Callable[[bytes, bytes], Iterable[tuple[bytes, bytes]]],
        spool: object,
        *,
        wall_us: Callable[[], int],
        random: Callable[[], bytes],
        now_ms: int,
    ) -> None:
        """See `Replica`. `scan` is that of the `StableStorage`, and `spool` a `PartSpool`."""

    def on_client(self, client: str, message: ToServer, now_ms: int) -> str:
        """Handle a message of a client that has proved its key. Return why it is invalid, or an empty string."""

    def submit(self, request: Request, now_ms: int) -> str:
        """Have a signed request ordered that came on no client link. Return why it is invalid, or an empty string."""

    def receive(self, sender: int, message: PeerMessage, now_ms: int) -> None:
        """Handle a message. Except for `Handover`, the link must prove that `sender` has its key of this epoch."""

    def on_timer(self, now_ms: int) -> None:
        """Run periodic work. Call this at least twice per heartbeat interval."""

    def on_persisted(self, token: int, now_ms: int) -> None:
        """Note that the writes of the output with this token, and of all earlier ones, are durable."""

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello, now_ms: int) -> None:
        """Note that a domain has booted."""

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper], now_ms: int) -> None:
        """Handle a domain's answers."""

    def on_domain_gone(self, domain: DomainId, reason: str, now_ms: int) -> None:
        """Note that a domain has stopped, or has failed to boot."""

    def on_power_done(self, domain: DomainId, action: PowerAction, now_ms: int) -> None:
        """Note that the hypervisor has completed an action."""

    def take_output(self) -> Output:
        """Return all pending work. Calling this once for many inputs makes batches and writes larger."""

    def recover(self, image: str = "") -> str:
        """Begin to replace the domain, optionally with another image. Return why not, or an empty string."""

    def resolve(self, sequence: int, *, skip: bool) -> str:
        """Allow a stuck operation to be skipped, or retry it now. Return why not, or an empty string."""

    def offer_for(self, client: str) -> tuple[int, Manifest] | None:
        """Return the number of the client's last `StateWanted` request and its manifest, once that is complete."""

    def read_part(self, client: str, index: int) -> bytes | None:
        """Return a part of the snapshot that `offer_for` describes; None if it is gone."""

    def status(self) -> CoreStatus:
        """Return this server's position."""

    def explain(self, sequence: int) -> Explanation | None:
        """Describe an operation; None unless the log holds it."""
