"""Decides whether the report covers a difference.

A finding covers one only if the request entered the block of the finding's line in nginx, and if an entry below ties
the finding's text to that aspect and to such requests. A finding without an entry covers nothing.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from causes import CAUSES, statuses
from compare import OPENED, Difference, differences, normalize
from model import Config
from testbed import Run
from wire import CLOSED


@dataclass
class Finding:
    config: Config
    line: int
    text: str

    @property
    def words(self) -> list[str]:
        return self.config.words(self.line)

    def is_reached(self, trace: set[int]) -> bool:
        blocks = self.config.parents[self.line]
        if "could evade this test" in self.text:
            # The whole server refuses such requests.
            blocks = blocks[:2]
        elif self.words[0] != "if":
            blocks += (self.line,)
        return all(it in trace for it in blocks if self.config.is_traced(it))

    def sets(self, header: str) -> bool:
        """Whether a `proxy_set_header` for it applies at this line."""
        config = self.config
        lines = [it for it in config.lines if config.name(it) == "proxy_set_header"]
        for block in reversed(config.parents[self.line]):
            if names := [config.words(it)[1].lower() for it in lines if config.parents[it][-1] == block]:
                return header in names
        return False


Covers = Callable[[Difference, Finding], object]


def cause(*names: str) -> Covers:
    return lambda it, _: any(CAUSES[name](it) for name in names)


def status(nginx: int, skein: int) -> Covers:
    return lambda it, _: statuses(it) == (nginx, skein)


def added(header: str) -> Covers:
    return lambda it, _: (it.aspect, it.header) == ("upstream header", header) and it.found


def error_page(*aspects: str) -> Covers:
    return lambda it, finding: it.aspect in aspects and str(it.skein.status) in finding.words


def refused(pattern: str) -> Covers:
    return lambda it, _: it.skein.status == 400 and re.search(pattern, normalize(it.request.target))


def differs_in(pattern: str, it: Difference) -> bool:
    return re.sub(pattern, "", str(it.expected)) == re.sub(pattern, "", str(it.found))


def header_port(it: Difference, finding: Finding) -> bool:
    # The upstream builds its redirects from Host.
    header = "host" if it.aspect == "location" and it.nginx.forwarded else it.header
    return header in map(str.lower, finding.words) and differs_in(r":\d+", it)


def repeated_header(it: Difference, finding: Finding) -> bool:
    names = [line.partition(":")[0] for line in it.request.headers]
    return it.skein.status == 400 and any(names.count(name) > 1 for name in finding.text.split())


def default_forwarded_header(it: Difference, finding: Finding) -> bool:
    is_default = it.header == "x-forwarded-proto" or CAUSES["appended-peer"](it)
    return it.aspect == "upstream header" and is_default and not finding.sets(it.header)


def intercepted_header(it: Difference, _: Finding) -> object:
    return it.header in ("x-frame-options", "set-cookie") and it.skein.forwarded and it.skein.status == 404 and it.found


def is_read(it: Difference) -> bool:
    return it.request.method in ("GET", "HEAD")


# The keys are parts of the findings' texts.
ENTRIES: dict[str, Covers] = {
    # Requests and rules
    "status 444": status(CLOSED, 444),
    "over the limit gets a 429": status(503, 429),
    "%2F or %5C gets a 400": cause("escaped-slash"),
    "a path with a dot segment gets a 400": refused(r"/\.\.?($|[/?])"),
    "a path with %0A gets a 400": refused("%0A"),
    "a request that repeats the header": repeated_header,
    "dot segments and repeated leading slashes are removed": cause("dot-segments", "repeated-slashes"),
    "discarded without a 413": cause("body-limit-order"),
    "failed handshake instead of a 400": cause("client-certificate"),
    "a redirect keeps the escapes": lambda it, _: it.aspect == "location" and CAUSES["escapes"](it),
    "a redirect to a path keeps the host": lambda it, _: it.aspect == "location" and differs_in(r"(?<=://)[^/]+", it),
    "the text has the default type": lambda it, _: (
        it.aspect in ("content type", "charset")
        and it.nginx.source in ("text", "local")
        and "." in normalize(it.request.target)
    ),
    # Forwarding
    "503 instead of a 502": cause("failed-upstream"),
    "WebSocket request gets a 403": cause("refused-upgrade"),
    "port that the client sent": header_port,
    "X-Forwarded-Proto even if they are not set": default_forwarded_header,
    "$http_x_forwarded_for also lists the peer": cause("appended-peer"),
    "unless a trusted proxy sent this header": added("x-forwarded-proto"),
    "in x-envoy-original-path": added("x-envoy-original-path"),
    "an underscore in their name are forwarded": added("x_user"),
    "the query is forwarded": lambda it, _: it.aspect == "upstream query" and not it.expected,
    "the cookie loses its Domain": lambda it, _: it.header == "set-cookie" and differs_in(r"; Domain=[\w.]+", it),
    # Forward auth
    "service's own denial": lambda it, _: (
        it.aspect in ("body", "location")
        and it.skein.check
        and it.skein.status in (401, 403)
        and it.skein.source != "file"
    ),
    "under the service's name": lambda it, _: it.header == "remote-user" and it.found in ("ann", None),
    "other requests get the 401": lambda it, _: it.skein.check and statuses(it) == (302, 401) and not is_read(it),
    "the page to return to is a path": lambda it, _: (
        it.aspect == "location" and it.skein.check and differs_in(r"(?<=rd=)https?://[^/]+", it)
    ),
    "with a body gets a 413 here": lambda it, _: it.skein.status == 413 and it.request.body_bytes,
    # Files
    "serve no hidden files": cause("hidden-file"),
    "an escaped slash or a backslash names no file": cause("escaped-slash-in-file"),
    "a POST gets a 405": cause("method-on-files"),
    "forwarded even if the file exists": lambda it, _: (
        it.aspect == "status" and not is_read(it) and it.skein.forwarded and not it.nginx.forwarded
    ),
    "no further fallback is tried": status(500, 404),
    "final slash is added to the client's path": lambda it, _: it.aspect == "location" and it.nginx.status == 301,
    "a 404 has the page and the headers": lambda it, _: it.aspect in ("body", "header") and it.skein.status == 404,
    "no charset is added to the upstream's": lambda it, _: it.aspect == "charset" and it.nginx.forwarded,
    # Error pages
    "the error keeps its own body": error_page("body", "upstream"),
    "the page is protected, so it is not sent": lambda it, at: error_page("body")(it, at) and not it.found,
    "status of the original error": error_page("status"),
    "the page has the headers of the location": error_page("header"),
    "`charset` does not apply to the page": error_page("charset"),
    "error page keeps the upstream's other headers": intercepted_header,
    "intercepted error keeps the upstream's headers": intercepted_header,
}


def unreported(run: Run) -> Iterator[tuple[int, Difference]]:
    """Each difference that the report does not cover, with the index of its request."""
    findings = [Finding(run.case.config, it["line"], it["consequence"]) for it in run.findings]
    entries = [(it, covers) for it in findings for text, covers in ENTRIES.items() if text in it.text]
    for index, skein in enumerate(run.skein):
        for difference in differences(run.case.requests[index], run.nginx[index], skein):
            is_covered = any(it.is_reached(run.traces[index]) and covers(difference, it) for it, covers in entries)
            if difference.aspect == OPENED or not is_covered:
                yield index, difference
