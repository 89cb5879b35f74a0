# part-of: reference
"""Clients of the portal."""

import hmac
import json
import ssl
import time
from contextlib import suppress
from http.cookies import SimpleCookie
from pathlib import Path

import quic
from harness.certificates import make_jwt
from harness.checks import check
from harness.client import request
from steady import TIMEOUT_SECONDS, Send, address_of, require, run

DOMAIN, PORT, ROOT = "staff.example.com", 8443, "portal-root.pem"
TLS = ssl.create_default_context(cafile=ROOT)


def signed_in(place: str) -> Send:
    """Uses the session from the set-up. Like a browser, it falls back to TCP if a draining node refuses HTTP/3."""
    jar = SimpleCookie(Path("session").read_text())

    def get(ip: str, headers: dict[str, str]) -> tuple[str, quic.Headers, bytes]:
        with suppress(ConnectionRefusedError):
            return "h3", *quic.get((ip, PORT), {":authority": DOMAIN, ":path": "/", **headers}, ROOT, TIMEOUT_SECONDS)
        response = request(f"https://{ip}:{PORT}/", host=DOMAIN, headers=headers, tls=TLS, seconds=TIMEOUT_SECONDS)
        return "http/1.1", [(":status", str(response.status)), *response.headers.items()], response.text.encode()

    def send() -> dict[str, object]:
        cookie = "; ".join(f"{name}={it.value}" for name, it in jar.items() if it.value)
        protocol, head, body = get(address_of(place), {"cookie": cookie, "x-user": "forged"})
        status = dict(head)[":status"]
        require(status != "401", "the session has ended")
        check(status == "200", f"status {status}: {body!r}")
        for name, value in head:
            if name == "set-cookie":
                jar.load(value)
        seen = json.loads(body)
        require(seen["x-user"] == "ada", f"the portal saw {seen}")
        return {"protocol": protocol, "refreshed": int(seen["x-issued"])}

    return send


def report(place: str) -> Send:
    """A chunked upload with an HS256 token, to a route that only the laptop's address matches."""
    key, text = Path("reports.key").read_bytes(), "row\n" * 500

    def send() -> None:
        claims = {"iss": "office", "aud": "reports", "exp": int(time.time()) + 600}
        token = make_jwt("HS256", claims, lambda it: hmac.digest(key, it.encode(), "sha256"))
        url, headers = f"https://{address_of(place)}:{PORT}/reports", {"authorization": f"Bearer {token}"}
        chunks = iter([text.encode()])
        response = request(url, "POST", chunks, host=DOMAIN, headers=headers, tls=TLS, seconds=TIMEOUT_SECONDS)
        check(response.status == 200, f"status {response.status}: {response.text}")
        require(response.json()["body"] == text, "the upload has other content")
        require(response.json()["content-length"] == str(len(text)), "the upload was not buffered")
        require(f'h3=":{PORT}"' in response.headers.get("alt-svc", ""), "HTTP/3 is not advertised")

    return send


def stock(place: str) -> Send:
    """Returns whether the warehouse's machine responded. The other endpoint is the portal's upstream."""

    def send() -> bool:
        response = request(f"https://{address_of(place)}:{PORT}/stock", host=DOMAIN, tls=TLS, seconds=TIMEOUT_SECONDS)
        check(response.status == 200, f"status {response.status}: {response.text}")
        return response.text == "warehouse"

    return send


def basket(place: str) -> Send:
    """A sticky session at the same endpoints. It may leave only the warehouse, because the other never fails."""
    cookie, was_warehouse = "", None

    def send() -> None:
        nonlocal cookie, was_warehouse
        url, headers = f"https://{address_of(place)}:{PORT}/basket", {"cookie": cookie}
        response = request(url, host=DOMAIN, headers=headers, tls=TLS, seconds=TIMEOUT_SECONDS)
        check(response.status == 200, f"status {response.status}: {response.text}")
        before, was_warehouse = was_warehouse, response.text == "warehouse"
        if new := response.headers.get("set-cookie"):
            cookie = new.partition(";")[0]
            require(before is not False, "a session at a working endpoint got a new cookie")
        else:
            require(was_warehouse == before, "the session is at an endpoint that its cookie does not name")

    return send


if __name__ == "__main__":
    run({"signed-in": signed_in, "report": report, "stock": stock, "basket": basket})
