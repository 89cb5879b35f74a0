# part-of: reference
"""Clients of the edge listeners."""

import gzip
import http.client
import itertools
import json
import ssl
import time
from contextlib import closing, suppress
from pathlib import Path

from harness.checks import check
from steady import TIMEOUT_SECONDS, Send, address_of, fetch, require, run

DOMAIN = "shop.internal"
ORIGIN = "https://app.internal"
# Enough for one of two workers to keep the lookup, and then to use it.
NEWS_REQUESTS = 5
TLS = ssl.create_default_context(cafile="site-root.pem")


class Connection(http.client.HTTPConnection):
    """A connection to the shop on one node."""

    def __init__(self, place: str, port: int) -> None:
        super().__init__(place, port, timeout=TIMEOUT_SECONDS)
        self.place = place

    def connect(self) -> None:
        self.host = address_of(self.place)
        super().connect()
        if self.port == 443:
            self.sock = TLS.wrap_socket(self.sock, server_hostname=DOMAIN)


def page(place: str) -> Send:
    """Edge, web, api, and then two static files, on new connections. The result is the release."""

    def send() -> str:
        with closing(Connection(place, 443)) as connection:
            headers, body = fetch(connection, "/", 200, {"host": DOMAIN, "accept-encoding": "gzip"})
        with closing(Connection(place, 443)) as connection:
            _, file = fetch(connection, "/app/cart", 200, {"host": DOMAIN})
        with closing(Connection(place, 443)) as connection:
            types, terms = fetch(connection, "/app/terms", 200, {"host": DOMAIN})
        require(b"<title>Terms</title>" in terms, "the second candidate was not served")
        require(types["content-type"] == "text/html", f"the default type is {types['content-type']}")
        require(b"<title>Shop</title>" in file, "the static file has other content")
        require(headers["content-encoding"] == "gzip", "the page is not compressed")
        require(gzip.decompress(body) == b"<p>Items for web</p>" * 100, "the page has other content")
        return headers["x-release"]

    return send


def partner(place: str) -> Send:
    """Edge, api, on a keep-alive connection: once with a wrong key, and once with the right one."""
    connection = Connection(place, 443)

    def exchange() -> None:
        common = {"host": DOMAIN, "origin": ORIGIN}
        try:
            _, error = fetch(connection, "/v1/items", 401, {**common, "x-api-key": "wrong"})
            headers, body = fetch(connection, "/v1/items", 200, {**common, "x-api-key": "reference-partner-key"})
        except Exception:
            connection.close()
            raise
        require(json.loads(body) == {"caller": "edge", "client": "partner"}, f"api saw {body!r}")
        require(error == b'{"status": 401}', f"the error page is {error!r}")
        require(headers["ratelimit-limit"] == "1000", f"RateLimit-Limit is {headers['ratelimit-limit']}")
        require(headers["access-control-allow-origin"] == ORIGIN, "there is no CORS header")
        require(headers["x-has-token"] == "true", "the header and api's settings differ in the Secret's value")

    def send() -> None:
        if connection.sock:
            # A server may close an idle connection at any time (RFC 9112, 9.5).
            with suppress(ConnectionError, ssl.SSLEOFError):
                return exchange()
        exchange()

    return send


def customer(place: str) -> Send:
    """Forward auth with forged headers, without and with a session of four large cookies, and then a gRPC-Web call."""
    forged = {"host": DOMAIN, "x-forwarded-uri": "/public", "x-forwarded-prefix": "/forged", "x-client": "admin"}
    cookie = "; ".join(["user=ada", *(f"part{it}={'s' * 3200}" for it in range(4))])
    message = b"\0" + (100).to_bytes(4, "big") + bytes(100)

    def get(status: int, headers: dict[str, str]) -> tuple[http.client.HTTPMessage, bytes]:
        with closing(Connection(place, 443)) as connection:
            return fetch(connection, "/v1/account", status, forged | headers)

    def send() -> None:
        location = get(302, {})[0]["location"]
        require("/login?rd=" in location, f"redirected to {location}")
        _, body = get(200, {"cookie": cookie})
        require(json.loads(body) == {"caller": "edge", "client": "ada"}, f"api saw {body!r}")
        with closing(Connection(place, 443)) as connection:
            headers = {"host": DOMAIN, "content-type": "application/grpc-web+proto"}
            connection.request("POST", "/shop.Cart/Echo", message, headers)
            response = connection.getresponse()
            body = response.read()
        check(body.endswith(b"grpc-status:0\r\n"), f"gRPC failed: {response.headers['grpc-message'] or body[-100:]}")
        require(body.startswith(message + b"\x80"), "the echo has other content")

    return send


def news(place: str) -> Send:
    """A static file that is missing, published, replaced and deleted, and is requested often enough to be cached."""
    file, editions = Path(f"published/news/{place}.txt"), itertools.count()

    def read() -> str | None:
        with closing(Connection(place, 80)) as connection:
            connection.request("GET", f"/news/{file.name}", headers={"host": "store.internal"})
            response = connection.getresponse()
            check(response.status in {200, 404}, f"status {response.status}")
            return response.read().decode() if response.status == 200 else None

    def send() -> None:
        number = next(editions)
        edition = f"edition {number}" if number % 3 else None
        if edition:
            file.with_suffix(".new").write_text(edition)
            file.with_suffix(".new").replace(file)
        else:
            file.unlink(missing_ok=True)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        for _ in range(NEWS_REQUESTS):
            while (served := read()) != edition:
                require(time.monotonic() < deadline, f"{file.name} is still {served!r} instead of {edition!r}")
                time.sleep(0.05)

    return send


def port_80(place: str) -> Send:
    """The listener's redirect to HTTPS, a route's redirect, an imported rewrite, and a path that a filter denies."""

    def send() -> None:
        for host, status in ((DOMAIN, 308), ("store.internal", 301)):
            with closing(Connection(place, 80)) as connection:
                headers, _ = fetch(connection, "/cart", status, {"host": host})
            require(headers["location"] == f"https://{DOMAIN}/cart", f"redirected to {headers['location']}")
        with closing(Connection(place, 80)) as connection:
            headers, _ = fetch(connection, "/shelf73/teapot?size=2", 301, {"host": "catalogue.internal"})
        require(headers["location"].endswith("/items/73/teapot?size=2"), f"redirected to {headers['location']}")
        with closing(Connection(place, 80)) as connection:
            _, error = fetch(connection, "/admin", 403, {"host": "store.internal"})
        require(b"<title>Forbidden</title>" in error, f"the error page is {error!r}")

    return send


if __name__ == "__main__":
    run({"page": page, "partner": partner, "customer": customer, "news": news, "port-80": port_80})
