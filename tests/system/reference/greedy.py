"""Two applications that misbehave: one has a wrong password, and one fills the store."""

import base64
import contextlib
import json
import ssl
from collections.abc import Iterator

from deployment import FILLER, LOCKED_OUT, QUOTA_MIB, Deployment
from harness.checks import check, check_equal, confirm, eventually, until
from harness.client import request
from harness.traffic import Traffic

VALUE_BYTES = 1_000_000


@contextlib.contextmanager
def wrong_password(deployment: Deployment) -> Iterator[None]:
    """The client keeps trying during the block."""

    def is_refused() -> None:
        status = _send(deployment, f"{LOCKED_OUT}:outdated", "GET", f"/{LOCKED_OUT}/key")
        check(status in (401, 429), f"a wrong password gets {status}")

    logins = Traffic("logins with a wrong password", is_refused, pause_seconds=0.05)
    try:
        _wait_until_named(deployment, "logins", LOCKED_OUT)
        yield
    finally:
        logins.stop()
    check_equal("the errors of those logins", logins.errors(), [])


@contextlib.contextmanager
def full_store(deployment: Deployment) -> Iterator[None]:
    """The store refuses the writes of applications during the block. The steady clients keep trying theirs."""
    login, prefix = f"{FILLER}:{deployment.password}", f"/{FILLER}/"
    puts = (_send(deployment, login, "PUT", f"{prefix}{it}", b"x" * VALUE_BYTES) for it in range(2 * QUOTA_MIB))
    confirm(any(it != 204 for it in puts), "the store refuses an application that has filled it")
    _wait_until_named(deployment, "quota", FILLER)
    yield
    refused = deployment.laptop.attempt("skein", "put", f"{prefix}last", "value", "--timeout=60s")
    confirm("space exceeded" in refused.stderr, "the store is still full")
    deployment.operate("del", prefix, "--prefix")
    until("the store accepts writes again", lambda: deployment.operate("put", f"{prefix}last", "value") is not None)


def _send(deployment: Deployment, login: str, method: str, key: str, body: bytes | None = None) -> int:
    url = f"https://{deployment.mesh.server().address('client')}/v1/keys/{key}"
    headers = {"authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}
    tls = ssl.create_default_context(cafile=deployment.laptop.home / "ca.pem")
    return request(url, method=method, body=body, headers=headers, tls=tls, seconds=60).status


def _wait_until_named(deployment: Deployment, resource: str, user: str) -> None:
    def is_named() -> bool:
        problems = json.loads(deployment.laptop.attempt("skein", "doctor", "-o", "json").stdout)["problems"]
        found = [it["message"] for it in problems if (it["code"], it["subject"]) == ("greedy-client", resource)]
        check(len(found) == 1 and f"user `{user}`" in found[0] and found[0].count("user `") == 1, f"it has {found}")
        return True

    eventually(f"doctor names only `{user}` for the {resource}", is_named)
