"""Single HTTP requests."""

import contextlib
import http.client
import json
import ssl
import urllib.parse
from collections.abc import Mapping
from typing import Any, NamedTuple

from .checks import TIMEOUT_SECONDS


class Response(NamedTuple):
    status: int
    text: str
    headers: http.client.HTTPMessage

    def json(self) -> Any:
        return json.loads(self.text)


def request(
    url: str,
    method: str = "GET",
    body: str | bytes | None = None,
    *,
    host: str | None = None,
    headers: Mapping[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
    seconds: float = TIMEOUT_SECONDS,
) -> Response:
    """Sends one request on a new connection. `host` replaces the URL's in the Host header and in TLS."""
    parts = urllib.parse.urlsplit(url)
    is_secure = parts.scheme == "https"
    port = parts.port or (443 if is_secure else 80)
    with contextlib.closing(http.client.HTTPConnection(parts.hostname, port, timeout=seconds)) as connection:
        connection.connect()
        if is_secure:
            context = tls or ssl.create_default_context()
            connection.sock = context.wrap_socket(connection.sock, server_hostname=host or parts.hostname)
        target = url.split(parts.netloc, 1)[1]
        connection.request(method, target, body, {"host": host or parts.netloc, **(headers or {})})
        response = connection.getresponse()
        return Response(response.status, response.read().decode(errors="replace"), response.headers)
