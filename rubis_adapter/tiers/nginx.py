"""nginx as the web tier."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from rubis_adapter.auction.addresses import BODY_BYTES_MAX, CACHE_CONTROL, SERVLETS, STATIC
from rubis_adapter.auction.agreed_context import LANE_HEADER
from rubis_adapter.tiers.tier_process import find_program
from rubis_adapter.tiers.web_server import WebServer

PACKAGE: Final = "nginx-light"

_CONFIGURATION: Final = """\
{user_line}daemon off;
worker_processes 1;
pid {run_dir}/nginx.pid;
error_log stderr warn;
events {{ worker_connections {connections_max}; }}
http {{
  access_log off;
  # The log is in the guest's memory, and clients could fill it by requesting missing pages.
  log_not_found off;
  server_tokens off;
  # A reply must not depend on a file's modification time or inode.
  etag off;
  if_modified_since off;
  absolute_redirect off;
  merge_slashes off;
  max_ranges 0;
  charset utf-8;
  charset_types text/css;
  types {{ text/html html; text/css css; image/jpeg jpg; }}
  default_type application/octet-stream;
  sendfile on;
  keepalive_timeout 365d;
  keepalive_requests 1000000000;
  client_header_timeout 365d;
  client_max_body_size {body_bytes_max};
  client_body_buffer_size {body_bytes_max};
  large_client_header_buffers 4 32k;
  client_body_temp_path {run_dir}/body;
  proxy_temp_path {run_dir}/proxy;
  fastcgi_temp_path {run_dir}/fastcgi;
  uwsgi_temp_path {run_dir}/uwsgi;
{upstreams}
  server {{
    listen unix:{socket};
    server_name _;
    root {root};
    location = / {{ return 302 {static}; }}
    location = /rubis_servlets {{ return 302 {static}; }}
    location {static} {{
      index index.html;
      add_header Cache-Control "{cache_control}";
    }}
    location {servlets} {{
      uwsgi_pass application{lane_variable};
      # REQUEST_URI is omitted, because all parameters together must fit in 64 KiB.
      uwsgi_param REQUEST_METHOD $request_method;
      uwsgi_param PATH_INFO $document_uri;
      uwsgi_param QUERY_STRING $query_string;
      uwsgi_param CONTENT_TYPE $content_type if_not_empty;
      uwsgi_param CONTENT_LENGTH $content_length if_not_empty;
      uwsgi_next_upstream off;
      uwsgi_buffering on;
      uwsgi_buffers 64 16k;
      uwsgi_max_temp_file_size 0;
      uwsgi_read_timeout 365d;
      uwsgi_send_timeout 365d;
    }}
  }}
}}
"""
_UPSTREAM: Final = "  upstream application{lane} {{ server unix:{socket} max_fails=0; }}"


class Nginx(WebServer):
    """`nginx` with one worker."""

    _configuration_name = "nginx.conf"

    def _configuration(self, root: Path) -> str:
        sockets = [("", self._application_socket), *enumerate(self._lane_sockets)]
        return _CONFIGURATION.format(
            # Started as root, nginx would run its worker as the user `nobody`, which cannot enter the run directory.
            user_line="user root root;\n" if self._account.user_id == 0 else "",
            run_dir=self._run_dir,
            root=root,
            socket=self.socket,
            connections_max=64 + 2 * len(self._lane_sockets),
            upstreams="\n".join(_UPSTREAM.format(lane=lane, socket=socket) for lane, socket in sockets),
            lane_variable="$http_" + LANE_HEADER.lower().replace("-", "_"),
            static=STATIC,
            servlets=SERVLETS,
            body_bytes_max=BODY_BYTES_MAX,
            cache_control=CACHE_CONTROL,
        )

    def _command(self, configuration: Path) -> Sequence[str]:
        return (find_program("nginx", PACKAGE), "-c", str(configuration), "-e", "stderr")
