"""The preset `[rack]`."""

from typing import Final

from exec_wrapper.adapters.description import Barrier, Process
from images.services.presets.nginx import (
    HTTP_SOCKET,
    SOCKETS,
    WORKER_SOCKET,
    nginx_configuration,
    nginx_process,
    proxy_directives,
)
from images.services.presets.tier import WebTier
from images.services.schema import SERVICE_USER, Rack, ServiceDescription

_UNICORN: Final = f"""\
listen "{WORKER_SOCKET}"
worker_processes 1
# The adapter enforces the request timeout.
timeout 86_400
# A new worker is a fork of the loaded application, so replacing it takes a moment.
preload_app true
logger Logger.new($stderr, level: :warn)

before_fork do |_server, _worker|
  ActiveRecord::Base.connection_handler.clear_all_connections! if defined?(ActiveRecord::Base)
end

# unicorn accepts connections in C, where the adapter's hook does not see them.
Unicorn::HttpServer.prepend(Module.new do
  def process_client(*)
    SpareHook.reseed
    super
  end
end)
"""


def rack_tier(service: ServiceDescription, rack: Rack) -> WebTier:
    """Return nginx with one unicorn worker."""
    worker = Process(
        name="unicorn",
        command=["/usr/bin/unicorn", "--no-default-middleware", "--config-file", "/etc/spare/unicorn.rb"],
        user=SERVICE_USER,
        working_directory=rack.directory,
        directories=[SOCKETS],
        ready_address=f"unix:{WORKER_SOCKET}",
        replace_workers=True,
    )
    directives = [
        f"root {rack.directory.rstrip('/')}/public;",
        *proxy_directives(rack),
        "location / { try_files $uri @application; }",
        f"location @application {{ proxy_pass http://unix:{WORKER_SOCKET}; }}",
    ]
    return WebTier(
        address=f"unix:{HTTP_SOCKET}",
        barrier=Barrier(f"unix:{WORKER_SOCKET}"),
        packages=("nginx-light", "unicorn"),
        processes=(worker, nginx_process()),
        files={"/etc/spare/nginx.conf": nginx_configuration(service, directives), "/etc/spare/unicorn.rb": _UNICORN},
        environment={"RACK_ENV": "production", "RAILS_ENV": "production", "RAILS_LOG_TO_STDOUT": "1"},
        dropped_headers=("X-Runtime",),  # It includes waits, of which a cold worker has more.
    )
