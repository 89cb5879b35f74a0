"""The shapes: each generates a config of a given size, and changes to it."""

import dataclasses
import functools
import json
import pathlib
import ssl
import subprocess
import tempfile
from collections.abc import Callable

from ..process import free_port

Document = dict[str, object]
# A listener takes at most 1,024.
CERTIFICATES_PER_LISTENER = 1000


@dataclasses.dataclass(frozen=True)
class Shape:
    name: str
    # The resources, for a size.
    config: Callable[[int], list[Document]]
    # A small resource that nothing inherits, for a number that differs in each change.
    small: Callable[[int], Document]
    # The one large resource with one difference, for a size and such a number.
    large: Callable[[int, int], Document] | None = None


def text(documents: list[Document]) -> str:
    """Block-style YAML, as users write it, down to the items of the top-level lists."""

    def field(name: str, value: object) -> str:
        if isinstance(value, list):
            return f"{name}:\n" + "".join(f"  - {json.dumps(item)}\n" for item in value)
        return f"{name}: {json.dumps(value)}\n"

    return "---\n".join("".join(field(*item) for item in document.items()) for document in documents)


def _cluster(name: str, port: int = 8000) -> Document:
    return {"kind": "Cluster", "name": name, "endpoints": [f"127.0.0.1:{port}"]}


def _listener(name: str = "edge") -> Document:
    return {"kind": "Listener", "name": name, "bind": f":{free_port()}", "protocol": "http"}


def _edge(*documents: Document) -> list[Document]:
    return [_listener(), _cluster("app"), *documents]


def _domain(number: int) -> str:
    return f"h{number:06}.example.com"


def _prefixes(count: int, version: int = 0) -> list[Document]:
    return [{"match": {"path_prefix": f"/p{at}/v{0 if at else version}"}, "to": "app"} for at in range(count)]


def _host(number: int, version: int = 0) -> Document:
    return {"kind": "VirtualHost", "name": f"h{number}", "domains": [_domain(number)], "routes": _prefixes(2, version)}


def _catch_all(size: int, version: int = 0) -> Document:
    return {"kind": "VirtualHost", "name": "large", "domains": ["*"], "routes": _prefixes(size, version)}


def _domains(size: int, version: int = 0) -> Document:
    domains = [f"d{at}.example.com" for at in range(size)]
    return {"kind": "VirtualHost", "name": "large", "domains": domains, "routes": _prefixes(100, version)}


def _rewrites(size: int, version: int = 0) -> Document:
    """As `import nginx` converts `rewrite ^/old1/(.*)$ /new1/$1 permanent`."""

    def route(at: int) -> Document:
        old = f"/old{at}{f'v{version}' if version and at == size // 2 else ''}"
        change = {"pattern": f"^{old}/(.*)$", "substitution": f"/new{at}/\\1"}
        return {"match": {"path_regex": f"{old}/(.*)"}, "redirect": {"path_regex": change}}

    routes = [*map(route, range(size)), {"to": "app"}]
    return {"kind": "VirtualHost", "name": "large", "domains": ["old.example.com"], "routes": routes}


@functools.cache
def _template() -> tuple[bytes, str]:
    """A certificate for the first domain in DER, and its key in PEM."""
    with tempfile.TemporaryDirectory() as name:
        key, certificate = pathlib.Path(name, "key"), pathlib.Path(name, "certificate")
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -outform DER".split()
        command += ["-subj", "/CN=version-000000", "-addext", f"subjectAltName=DNS:{_domain(0)}"]
        subprocess.run([*command, "-keyout", key, "-out", certificate], check=True, capture_output=True)
        return certificate.read_bytes(), key.read_text()


def _secret(number: int, version: int = 0) -> Document:
    """Editing the template breaks its signature, which only clients verify, and saves thousands of `openssl` runs."""
    template, key = _template()
    edited = template.replace(_domain(0).encode(), _domain(number).encode())
    chain = ssl.DER_cert_to_PEM_cert(edited.replace(b"version-000000", b"version-%06d" % version))
    return {"kind": "Secret", "name": f"s{number}", "certificate_chain": chain, "private_key": key}


def _certificates(size: int) -> list[Document]:
    def listener(first: int) -> Document:
        names = [f"s{at}" for at in range(first, min(size, first + CERTIFICATES_PER_LISTENER))]
        return _listener(f"tls{first}") | {"tls": {"certificates": names}}

    listeners = map(listener, range(0, size, CERTIFICATES_PER_LISTENER))
    return [*listeners, _cluster("app"), _host(0), *map(_secret, range(size))]


def _filtered_host(number: int, version: int = 0) -> Document:
    filters = [
        {"cors": {"origins": [f"https://{_domain(number)}"]}},
        {"authorize": {"deny": [{"path_prefix": "/admin", "unless": {"client_ips": ["10.0.0.0/8"]}}]}},
        {"rate_limit": {"requests": 1000 - version, "per": "1s", "by": "client_ip"}},
    ]
    return _host(number) | {"filters": filters}


def _service(number: int, version: int = 0) -> Document:
    return {"kind": "Service", "name": f"s{number}", "probe": {"http": f"/health/v{version}"}}


def _authorization(number: int, version: int = 0) -> Document:
    rule = {"from": [f"s{number ^ 1}"], "methods": ["GET"], "path_prefix": f"/v{version}"}
    return {"kind": "Authorization", "name": f"s{number}", "service": f"s{number}", "allow": [rule]}


def _many(*kinds: Callable[[int], Document]) -> Callable[[int], list[Document]]:
    return lambda size: _edge(*(kind(at) for kind in kinds for at in range(size)))


def _beside(large: Callable[[int], Document]) -> Callable[[int], list[Document]]:
    return lambda size: _edge(large(size), _host(0))


SHAPES = [
    # A new host takes its requests from the catch-all, so the two are compared.
    Shape("catch-all", _beside(_catch_all), _host, _catch_all),
    Shape("domains", _beside(_domains), functools.partial(_host, 0), _domains),
    Shape("hosts", _many(_host), functools.partial(_host, 0)),
    Shape("clusters", _many(lambda at: _cluster(f"c{at}")), lambda version: _cluster("c0", 8000 + version)),
    Shape("expressions", _beside(_rewrites), functools.partial(_host, 0), _rewrites),
    Shape("certificates", _certificates, functools.partial(_secret, 0)),
    Shape("filters", _many(_filtered_host), functools.partial(_filtered_host, 0)),
    Shape("services", _many(_service), functools.partial(_service, 0)),
    Shape("policies", _many(_service, _authorization), functools.partial(_authorization, 0)),
]
