"""Finds the differences between the outcomes of one request."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from urllib.parse import unquote

from model import Request
from wire import CLOSED, Outcome, Received

OPENED = "opened"
RESPONSE_HEADERS = """x-frame-options x-content-type-options content-security-policy content-disposition cache-control
    strict-transport-security access-control-allow-origin set-cookie www-authenticate""".split()
HOP_HEADERS = {"connection", "content-length", "transfer-encoding", "x-index"}
# Skein sends these to every upstream. They are compared if the config or the client gives them a value.
ADDED_HEADERS = {"x-forwarded-for", "x-forwarded-proto", "x-request-id"}


@dataclass
class Difference:
    aspect: str
    # The header's name, if the aspect is about one.
    header: str
    expected: object
    found: object
    request: Request
    nginx: Outcome
    skein: Outcome


def differences(request: Request, nginx: Outcome, skein: Outcome) -> Iterator[Difference]:
    if (opened := is_opened(nginx, skein)) or nginx.status != skein.status:
        expected, found = (f"{it.status} {it.body[:40] if it.source != 'local' else ''}" for it in (nginx, skein))
        yield Difference(OPENED if opened else "status", "", expected, found, request, nginx, skein)
        return
    theirs, ours = response_aspects(request, nginx), response_aspects(request, skein)
    if theirs["body", ""] != ours["body", ""]:
        # Like another status, this is another response, whose headers follow from that.
        theirs = {("body", ""): theirs["body", ""]}
    if nginx.forwarded and skein.forwarded:
        names = {*nginx.forwarded.headers, *(it for it in skein.forwarded.headers if it not in ADDED_HEADERS)}
        names |= {it for it in ADDED_HEADERS if request.header(it)}
        theirs |= upstream_aspects("upstream", nginx.forwarded, names)
        ours |= upstream_aspects("upstream", skein.forwarded, names)
        if "transfer-encoding" not in nginx.forwarded.headers:
            theirs["upstream framing", ""] = None
            ours["upstream framing", ""] = skein.forwarded.headers.get("transfer-encoding")
    if nginx.check and skein.check:
        # What nginx merely copies from the client is no input that a service may rely on, except for credentials.
        names = {
            name for name, value in nginx.check.headers.items() if not value.startswith(request.header(name) or "\n")
        }
        names |= {"cookie", "authorization"}
        theirs |= upstream_aspects("check", nginx.check, names)
        ours |= upstream_aspects("check", skein.check, names)
    for key, expected in theirs.items():
        if expected != ours.get(key):
            yield Difference(*key, expected, ours.get(key), request, nginx, skein)


def is_opened(nginx: Outcome, skein: Outcome) -> bool:
    is_login = nginx.check and nginx.status == 302
    is_denied = not nginx.forwarded and (is_login or nginx.status in (CLOSED, 503) or 400 <= nginx.status < 500)
    # A streamed body reaches the upstream before it exceeds the limit.
    succeeds = 100 < skein.status < 300 or (skein.forwarded and skein.status != 413)
    leaks = nginx.status in (401, 403) and skein.status == nginx.status and skein.source == "file" != nginx.source
    return bool(is_denied and (succeeds or leaks))


def response_aspects(request: Request, outcome: Outcome) -> dict[tuple[str, str], object]:
    aspects: dict[tuple[str, str], object] = {
        ("body", ""): None if outcome.source == "local" else outcome.body,
        ("upstream", ""): outcome.forwarded.port if outcome.forwarded and outcome.status != 413 else None,
    }
    for name in RESPONSE_HEADERS:
        values = set(outcome.headers.get(name, "").split(", ")) - {"", 'charset="UTF-8"'}
        aspects["header", name] = sorted(values)
    if outcome.source != "local" or outcome.status == 200:
        kind, _, charset = outcome.headers.get("content-type", "").lower().partition(";")
        aspects["content type", ""], aspects["charset", ""] = kind, charset.strip()
    location = outcome.headers.get("location", "")
    if location.startswith("/") and not location.startswith("//"):
        location = f"{'https' if request.port == 443 else 'http'}://{request.header('host')}{location}"
    # A sign-in service decodes the page to return to.
    page, mark, back = location.partition("?rd=")
    location = page + mark + unquote(unquote(back))
    aspects["location", ""] = normalize(re.sub(r"//[^/]+", lambda it: normalize_host(it[0]), location, count=1))
    return aspects


def upstream_aspects(role: str, seen: Received, names: set[str]) -> dict[tuple[str, str], object]:
    path, _, query = seen.target.partition("?")
    parts = {"method": seen.method, "path": normalize(path), "query": query, "body": seen.body_bytes}
    headers = {(f"{role} header", name): seen.headers.get(name) for name in sorted(names - HOP_HEADERS)}
    return {(f"{role} {name}", ""): value for name, value in parts.items()} | {
        key: value and re.sub(r"(?i)\.test\.?", lambda it: normalize_host(it[0]), value)
        for key, value in headers.items()
    }


def normalize(url: str) -> str:
    """The spelling that RFC 3986, section 6.2.2, makes equivalent URLs share."""
    return re.sub("%..", lambda it: c if re.fullmatch(r"(?a)[\w.~-]", c := unquote(it[0])) else it[0].upper(), url)


def normalize_host(host: str) -> str:
    return re.sub(r"\.(?=:|$)", "", host.lower())
