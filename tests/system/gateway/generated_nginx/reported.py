"""Decides whether the report covers a difference.

A finding covers one only if the request entered the block of the finding's line in nginx, and if an entry below ties
the finding's text to that aspect and to such requests. A finding without an entry covers nothing.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from urllib.parse import unquote

from causes import CAUSES, statuses, without_dot_segments
from compare import OPENED, Difference, differences, normalize
from configs import DIRECTORIES
from model import Config
from testbed import Run
from wire import CLOSED
from workload import FILES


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
        if "refusal of a malformed request" in self.text or "failed handshake" in self.text:
            # nginx refuses it before it has chosen a location, and perhaps a server.
            return True
        is_of_host = re.search("could evade this test|another of its paths|only in case|shares an upstream", self.text)
        if is_of_host and re.search("server_name .*~", self.config.text):
            # Such a server shares a host with the default server.
            return True
        if "could evade this test" in self.text or "empty in the check" in self.text:
            # The whole server refuses such requests, and nginx logs no check.
            blocks = blocks[:2]
        elif self.words[0] != "if":
            blocks += (self.line,)
        if self.words[0] == "error_page" or ("503 instead of a 502" in self.text and "error_page" in self.config.text):
            # Under `limit_except`, nginx leaves for the page without running the location's `set`.
            trace = trace | {
                self.config.parents[it][-1] for it in self.config.lines if self.config.name(it) == "limit_except"
            }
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


def copied_values(it: Difference, finding: Finding) -> bool:
    name = it.request.headers[-1].partition(":")[0]
    values = [line.partition(": ")[2] for line in it.request.headers if line.startswith(f"{name}:")]
    is_copy = it.found in (sorted(set(values)), ", ".join(values), ",".join(values))
    return it.header == finding.words[1].lower() and len(values) > 1 and is_copy


def default_forwarded_header(it: Difference, finding: Finding) -> bool:
    return it.aspect == "upstream header" and CAUSES["appended-peer"](it) and not finding.sets(it.header)


def intercepted_header(it: Difference, _: Finding) -> object:
    return it.header in ("x-frame-options", "set-cookie") and it.skein.forwarded and it.skein.status == 404 and it.found


def respelled(it: Difference, _: Finding) -> bool:
    """Whether the URLs are equal once they are decoded and their slashes are merged."""
    role, part = it.aspect.partition(" ")[::2]
    if part in ("path", "query"):
        urls = [(side.check if role == "check" else side.forwarded).target for side in (it.nginx, it.skein)]
    else:
        urls = [it.expected, it.found] if it.aspect == "location" else []
    # wire.py reads unescaped bytes as Latin-1.
    return len({without_dot_segments(re.sub("/+", "/", unquote(url, "latin-1"))) for url in urls}) == 1


def plain_error(it: Difference, finding: Finding) -> bool:
    """Skein sends a listed error without a page, and nginx refuses the request too."""
    is_refused = it.nginx.status >= 400 or it.nginx.status == CLOSED
    return is_refused and str(it.skein.status) in finding.words and it.skein.source not in ("file", "text")


def missing_page(it: Difference, finding: Finding) -> bool:
    path = finding.text.split()[1].rpartition("/www")[2]
    exists = any(path == f"{directory}/{name}" for directory in ["", *DIRECTORIES] for name in FILES)
    return not exists and plain_error(it, finding)


def protected_page(it: Difference, finding: Finding) -> object:
    if it.aspect == "status":
        return it.nginx.status in (401, 403) and plain_error(it, finding)
    return error_page("body")(it, finding) and not it.found


def lost_fallback(it: Difference, finding: Finding) -> bool:
    """nginx ends with the status that `try_files` names, or with the 500 of a redirect loop."""
    is_fallback = it.nginx.status == 500 or finding.words[-1] == f"={it.nginx.status}"
    return it.aspect == "status" and it.skein.status == 404 and is_fallback


def maintenance_page(it: Difference, _: Finding) -> bool:
    is_uncached = (it.header, it.found) == ("cache-control", ["no-store"])
    return is_uncached or (statuses(it) == (405, 503) and not is_read(it))


def other_location(it: Difference, _: Finding) -> bool:
    return it.aspect in ("body", "header") and (it.skein.status >= 400 or it.skein.status == 301)


def checked_url(url: object) -> str:
    return re.sub("/+", "/", without_dot_segments(str(url)))


def url_differs_in(pattern: str, it: Difference, count: int = 0) -> bool:
    """With forward auth, the URL's path may be normalized as well, which is reported too."""
    urls = (checked_url(url) if it.skein.check else str(url) for url in (it.expected, it.found))
    return len({re.sub(pattern, "", url, count=count) for url in urls}) == 1


def redirect_authority(pattern: str) -> Covers:
    return lambda it, _: it.aspect == "location" and url_differs_in(pattern, it, count=1)


def over_limit(it: Difference, finding: Finding) -> object:
    # The location of a page for 503 can refuse the request in turn.
    has_page = re.search(r"error_page[\d ]* 503", finding.config.text)
    is_refused = it.nginx.status >= 400 or it.nginx.status == CLOSED
    return statuses(it) == (503, 429) or (has_page and is_refused and it.aspect == "status" and it.skein.status == 429)


def sign_in(it: Difference, finding: Finding) -> bool:
    if not it.skein.check or it.skein.forwarded or it.skein.status not in (302, 401):
        return False
    # nginx responds with oauth2-proxy's page itself.
    is_in_place = finding.words[-1] == "/oauth2/sign_in" and it.nginx.source in ("auth", "local")
    return is_in_place or (it.aspect == "header" and it.skein.status == 302)


def private_response(it: Difference, _: Finding) -> object:
    return it.header == "cache-control" and it.skein.check and {*it.found} ^ {*it.expected} <= {"private", "no-store"}


def other_case(it: Difference, _: Finding) -> bool:
    is_refused = it.skein.status == 400 and "only in case" in it.skein.headers.get("proxy-status", "")
    return it.aspect == "status" and is_refused


def removed_identity(it: Difference, finding: Finding) -> bool:
    """nginx forwards the client's own value of the header that the finding names."""
    is_removed = it.aspect == "upstream header" and it.found is None and it.expected == it.request.header(it.header)
    return is_removed and it.header == finding.text.split()[2]


def is_read(it: Difference) -> bool:
    return it.request.method in ("GET", "HEAD")


# The keys are parts of the findings' texts.
ENTRIES: dict[str, Covers] = {
    # Requests and rules
    "status 444": status(CLOSED, 444),
    "over the limit gets a 429": over_limit,
    "%2F or %5C gets a 400": cause("escaped-slash"),
    "a path with a dot segment gets a 400": refused(r"/\.\.?($|[/?])"),
    "a path with %0A gets a 400": refused("%0A"),
    "differs only in case": other_case,
    "a request that repeats the header": repeated_header,
    "lose the path's dot segments": cause("dot-segments", "repeated-slashes"),
    "refusal of a malformed request": lambda it, at: (
        it.header == at.words[1].lower() and (CAUSES["malformed-request"](it) or it.nginx.status == 400)
    ),
    "added for every status below 400": lambda it, at: (
        it.skein.status == 101 and it.header == ("cache-control" if at.words[0] == "expires" else at.words[1].lower())
    ),
    "a redirect to a path keeps the port": redirect_authority(r":\d+"),
    "failed handshake instead of a 400": cause("client-certificate"),
    "a redirect keeps the escapes": lambda it, at: it.aspect == "location" and respelled(it, at),
    "a redirect to a path keeps the host": redirect_authority(r"(?<=:)/+[^/]+"),
    "the text has the default type": lambda it, _: (
        it.aspect in ("content type", "charset")
        and it.nginx.source in ("text", "local")
        and "." in normalize(it.request.target)
    ),
    # Forwarding
    "in x-remote-user": lambda it, _: (it.header, it.found) == ("x-remote-user", "ann"),
    "shares an upstream with the login": removed_identity,
    "take their scheme from a trusted proxy": lambda it, _: (
        it.aspect in ("location", "check header")
        and it.request.header("x-forwarded-proto")
        and url_differs_in("https?", it)
    ),
    "stays chunked": lambda it, _: it.aspect == "upstream framing" and it.request.header("transfer-encoding"),
    "all values of a repeated header": copied_values,
    "the rewritten path keeps": lambda it, at: it.aspect != "location" and respelled(it, at),
    "ranges are left to the upstream": lambda it, _: it.skein.forwarded and statuses(it) == (206, 200),
    "503 instead of a 502": cause("failed-upstream"),
    "WebSocket request gets a 403": cause("refused-upgrade"),
    "port that the client sent": header_port,
    "X-Forwarded-Proto even if they are not set": default_forwarded_header,
    "$http_x_forwarded_for also lists the peer": cause("appended-peer"),
    "unless a trusted proxy sent this header": added("x-forwarded-proto"),
    "unless the peer is in `trusted_proxies`": added("x-forwarded-proto"),
    "X-Forwarded-Proto that is not `https`": lambda it, _: it.header == "x-forwarded-proto" and it.expected != "https",
    "$http_x_forwarded_proto is the scheme": lambda it, at: added(at.words[1].lower())(it, at),
    "an X-Forwarded-Proto other than": lambda it, _: it.skein.status == 400 and it.request.header("x-forwarded-proto"),
    "in x-envoy-original-path": added("x-envoy-original-path"),
    "an underscore in their name are forwarded": added("x_user"),
    "this name with underscores is removed": lambda it, at: (
        (it.aspect, it.header, it.found) == ("upstream header", at.words[1].lower().replace("-", "_"), None)
    ),
    "the query is forwarded": lambda it, _: it.aspect == "upstream query" and not it.expected,
    "the cookie loses its Domain": lambda it, _: it.header == "set-cookie" and differs_in(r"; Domain=[\w.]+", it),
    # Forward auth
    "and the host with its port": lambda it, _: it.aspect == "check header" and differs_in(r":\d+", it),
    "gets a 302 to the sign-in page": sign_in,
    "get the normalized path": lambda it, _: (
        it.aspect in ("check header", "location")
        and it.skein.check
        and checked_url(it.expected) == checked_url(it.found)
    ),
    "empty in the check": lambda it, _: (it.aspect, it.header, it.found) == ("check header", "x-forwarded-server", ""),
    "`private` for files": private_response,
    "service's own denial": lambda it, _: (
        it.aspect in ("body", "location")
        and it.skein.check
        and it.skein.status in (401, 403)
        and it.skein.source != "file"
    ),
    "under the service's name": lambda it, _: it.header == "remote-user" and it.found in ("ann", None),
    "other requests get the 401": lambda it, _: it.skein.check and statuses(it) == (302, 401) and not is_read(it),
    "with a body gets a 413 here": lambda it, _: it.skein.status == 413 and it.request.body_bytes,
    # Files
    "serve no hidden files": cause("hidden-file"),
    "an escaped slash or a backslash names no file": cause("escaped-slash-in-file"),
    "a 405 even if the file is missing": cause("method-on-files"),
    "instead of the whole compressed file": lambda it, _: (
        statuses(it) == (200, 206) and "content-encoding" in it.nginx.headers
    ),
    "another of its paths is protected": lambda it, _: (
        it.aspect == "status" and it.skein.status != 400 and "protect" in it.skein.headers.get("proxy-status", "")
    ),
    "names no file gets a 404 instead": lambda it, at: (
        it.aspect == "status" and it.skein.status == 404 and at.text.endswith(str(it.nginx.status or 444))
    ),
    "no further fallback is tried": lost_fallback,
    "final slash is added to the client's path": lambda it, _: it.aspect == "location" and it.nginx.status == 301,
    "final slash merges them": lambda it, _: (
        it.aspect == "location" and it.nginx.status == 301 and respelled(it, _) and "//" in it.request.target
    ),
    "the maintenance page has": maintenance_page,
    "the other location's headers and page": other_location,
    "no charset is added to the upstream's": lambda it, _: it.aspect == "charset" and it.nginx.forwarded,
    # Error pages
    "turn the error into a 413": lambda it, at: it.nginx.status == 413 and error_page("status")(it, at),
    "names the request's own method": lambda it, _: it.header == "x-original-method" and it.expected == "GET",
    "the error keeps its own body": plain_error,
    "the error is sent unchanged": missing_page,
    "is sent plain, instead of the page or a denial": protected_page,
    "status of the original error": error_page("status"),
    "`charset` does not apply to the page": error_page("charset"),
    "error page keeps the upstream's other headers": intercepted_header,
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
