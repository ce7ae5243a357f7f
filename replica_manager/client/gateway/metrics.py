"""The Prometheus metrics of one gateway. The servers report the size of the outbox."""

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, start_http_server

from replica_manager.protocol.addresses import Address
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.system.tcp import port_failure


class GatewayMetrics:
    """Any thread may update them. No label comes from a call, so a user cannot create new series."""

    def __init__(self) -> None:
        """Start at zero."""
        self.registry = own = CollectorRegistry()
        self.up = Gauge("spare_gateway_up", "Whether the cell has accepted the gateway's latest poll.", registry=own)
        self.waiting = Gauge(
            "spare_gateway_waiting_requests", "Requests that wait for the end of another one's effect.", registry=own
        )
        self.sends = Counter(
            "spare_gateway_sends", "Attempts to send a mail or make a call.", ("rule", "kind", "result"), registry=own
        )
        self.send_seconds = Histogram(
            "spare_gateway_send_seconds", "Duration of those attempts.", ("rule", "kind"), registry=own
        )

    def serve(self, address: Address) -> None:
        """Serve `/metrics` from a thread until the process ends. Raises `ProcessError` if the address is unusable."""
        try:
            start_http_server(address.port, address.host, self.registry)
        except OSError as error:
            raise ProcessError(*port_failure(address.text, error)) from error
