# part-of: reference
"""The service `worker`: clients that call other services through their own machine's node."""

import http.client
import json
import os
import urllib.parse
import uuid
from contextlib import closing

from harness.checks import Failure, until
from steady import TIMEOUT_SECONDS, Send, fetch, require, run

PROXY = urllib.parse.urlsplit(os.environ["http_proxy"]).netloc


def call(host: str, target: str, status: int) -> bytes:
    with closing(http.client.HTTPConnection(host, timeout=TIMEOUT_SECONDS)) as connection:
        return fetch(connection, target, status)[1]


def call_api(host: str, target: str) -> None:
    body = call(host, target, 200)
    require(json.loads(body) == {"caller": "worker"}, f"api saw {body!r}")


def by_proxy(_place: str) -> Send:
    return lambda: call_api(PROXY, "http://api.skein/v1/items")


def by_dns(_place: str) -> Send:
    return lambda: call_api("api.skein", "/v1/items")


def billing(_place: str) -> Send:
    """A service whose only instance is on the caller's machine."""
    until("billing has started", lambda: call(PROXY, "http://billing.skein/", 200))
    return lambda: call_api(PROXY, "http://billing.skein/")


def denied(_place: str) -> Send:
    """A service that the worker may not call, and a path that it may not."""

    def send() -> None:
        call(PROXY, "http://web.skein/", 403)
        call(PROXY, "http://api.skein/internal", 403)

    return send


def redis_pool(_place: str) -> Send:
    """Adds to a set. The result is the acknowledged member."""
    # Only one worker needs this import, which is slow.
    import redis
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    # Established connections end with a node's process, so the pool may reconnect once.
    retry = Retry(NoBackoff(), 1, supported_errors=(redis.ConnectionError,))
    pool = redis.ConnectionPool(host="cache.skein", socket_timeout=TIMEOUT_SECONDS, retry=retry)
    cache = redis.Redis(connection_pool=pool)

    def send() -> str:
        job = uuid.uuid4().hex
        try:
            cache.sadd("jobs", job)
        except redis.RedisError as error:
            raise Failure(f"{type(error).__name__}: {error}") from error
        return job

    return send


if __name__ == "__main__":
    run({"by-proxy": by_proxy, "by-dns": by_dns, "billing": billing, "denied": denied, "redis": redis_pool})
