"""Recognizes differences whose cause is the same in many configs, so that each is one class. This excuses none."""

import re
from collections.abc import Callable
from urllib.parse import unquote

from compare import OPENED, Difference
from wire import CLOSED


def statuses(it: Difference) -> tuple[int, int] | None:
    return (it.nginx.status, it.skein.status) if it.aspect == "status" else None


def without_dot_segments(value: object) -> str:
    return re.sub(r"/\w+/\.\.(?=/)|(?<=/)\.(/|$|(?=\?))", "", re.sub(r"//(?=\.(?!\w))", "/", unquote(str(value))))


def is_malformed(it: Difference) -> bool:
    return it.request.method.islower() or sum(line.startswith("authorization:") for line in it.request.headers) > 1


def is_hidden_file(it: Difference) -> bool:
    if it.request.method == "HEAD" or it.nginx.status == 206:
        return "/.env" in unquote(it.request.target) and it.nginx.status < 300 and not it.nginx.forwarded
    return it.nginx.body.endswith("/.env") and it.aspect in ("status", "body", "upstream")


def without_leading_slashes(value: object) -> str:
    return re.sub(r"^(\w+://[^/]+)?/+", r"\1/", str(value))


CAUSES: dict[str, Callable[[Difference], object]] = {
    "escaped-slash": lambda it: "%2F" in it.request.target and it.skein.status == 400,
    "escaped-slash-in-file": lambda it: (
        "%2F" in it.request.target
        and not it.nginx.forwarded
        and it.aspect in ("status", "body")
        and (it.skein.status in (301, 404) or it.skein.source in ("file", "upstream"))
    ),
    "hidden-file": is_hidden_file,
    "dot-segments": lambda it: unquote(str(it.expected)) != unquote(str(it.found)) == without_dot_segments(it.expected),
    "repeated-slashes": lambda it: (
        it.found in map(without_leading_slashes, (it.expected, without_dot_segments(it.expected)))
    ),
    "escapes": lambda it: unquote(str(it.expected)) == unquote(str(it.found)),
    "malformed-request": lambda it: (
        (is_malformed(it) and it.nginx.status == 400) or (it.request.method == "TRACE" and it.nginx.status == 405)
    ),
    "body-limit-order": lambda it: it.aspect == "status" and it.nginx.status == 413,
    "method-on-files": lambda it: (
        it.aspect == "status" and it.skein.status == 405 and it.request.method not in ("GET", "HEAD")
    ),
    "directory-without-index": lambda it: statuses(it) == (403, 404) and re.search(r"/\.?($|\?)", it.request.target),
    "redirect-cycle": lambda it: it.nginx.status == 500 and not it.nginx.check,
    "refused-upgrade": lambda it: it.request.header("upgrade") == "websocket" and it.skein.status == 403,
    "failed-upstream": lambda it: statuses(it) == (502, 503),
    "client-certificate": lambda it: (
        statuses(it) in ((400, CLOSED), (405, CLOSED))
        and it.request.port == 443
        and not it.request.header("x-certificate")
    ),
    "range": lambda it: statuses(it) in ((200, 206), (206, 200)),
    "appended-peer": lambda it: it.header == "x-forwarded-for" and it.found == f"{it.expected}, {it.request.client}",
}


def classify(it: Difference) -> str:
    """The class in the summary, which shrinking preserves."""
    if it.aspect != OPENED and (cause := next((name for name, test in CAUSES.items() if test(it)), None)):
        return cause
    if it.aspect in (OPENED, "status"):
        words = [it.nginx.status, "to", it.skein.status, it.skein.source * (it.aspect == OPENED)]
    elif it.aspect == "body":
        words = [it.nginx.source, "to", it.skein.source]
    elif it.aspect.startswith(("upstream", "check")):
        words = [it.header]
    else:
        words = ["of", "error" if it.nginx.status >= 400 else it.nginx.source]
    return "-".join([*it.aspect.split(), *(str(word) for word in words if word != "")])
