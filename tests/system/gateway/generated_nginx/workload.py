"""Derives requests from a config: plain ones for what it names, and each again in an odd form."""

import base64
import re
from dataclasses import replace
from random import Random

from model import Config, Request

PLAIN_REQUESTS = 30
FILES = ["index.html", "error.html", "a.html", "a.css", "a.js", "a.svg", "x.sql", "plain", ".env", "d/index.html"]
FILES += ["e/a.txt", "my x"]
LEAVES = [it.replace(" ", "%20") for it in FILES] + ["", "", "", "a", "a.html", "d", "d/", "e/", "missing", "moved"]
SEGMENTS = ["a", "12", "a@b.c", "a%40b.c", "my%20x", "a+b", "a%3Ab", "%C3%A9a"]
LOGINS = [f"Basic {base64.b64encode(it).decode()}" for it in (b"ann:right", b"ann:right", b"ann:wrong")]
ADDRESSES = ["10.0.0.1", "10.0.0.1", "192.0.2.1", "127.0.1.5"]
# For each header, what makes it relevant to a config, and its values.
HEADERS = {
    "authorization": ("auth_basic|Authorization|remote_user", LOGINS),
    "cookie": ("auth_request|[cC]ookie", ["session=ok", "a=b; session=ok", "session=banned"]),
    "x-forwarded-for": ("real_ip|http_x_forwarded_for", [*ADDRESSES, "10.0.0.1, 192.0.2.1", "10.0.0.1, 127.0.1.5"]),
    "x-real-ip": ("x_real_ip|real_ip_header X-Real", ADDRESSES),
    "cf-connecting-ip": ("CF-", ADDRESSES),
    "x-forwarded-proto": ("x_forwarded_proto", ["https", "http"]),
    "user-agent": ("user_agent", ["curl", "A Bot", "crawler17", "Crawler120"]),
    "origin": ("origin", ["https://a.test", "https://a.test.c.test"]),
    "referer": ("referer", ["http://a.test/", "http://c.test/"]),
    "x-token": ("x_token|X-Token", ["secret", "SECRET", "0"]),
    "x-key": ("x_key", ["one"]),
    "accept-encoding": ("gzip", ["gzip"]),
    # The testbed presents a client certificate with this header.
    "x-certificate": ("ssl_verify_client", ["yes"]),
}
# These oddities are more frequent if the config has the pattern.
FAVORED = {
    "parameters": r"\$arg",
    "query": r"(\(|map )\$request_uri|\? break",
    "upgrade": "http_upgrade",
    "chunked body": "client_max_body_size|request_buffering",
    "balancer": "proxy_pass",
    "forged header": "X-Forwarded|auth_request_set",
}
FORGED = ["x-forwarded-for: 10.0.0.1", "x-forwarded-for: unknown", "x-real-ip: 127.0.1.5", "x-forwarded-proto: https"]
FORGED += ["x-forwarded-host: c.test", "x-user: root", "remote-user: root", "x_user: root", "x-original-uri: /"]
QUERIES = ["action&action=delete", "Action=delete", "action=view&action=delete", "action=delete&action=view"]
QUERIES += ["action=%64elete", "%61ction=view", "action=vie%77", "action=", "a=1;action=delete"]


def derive(random: Random, config: Config) -> list[Request]:
    text = re.sub(r"\$\{DIR\}\S*|/old/\d\d+", "", config.text)
    paths = ["", "", *re.findall(r"[ ^]((?:/[a-z]\w*)+)(?![\w.])", text)]
    ports = re.findall(r"listen \S+:(\d+)", text)
    hosts = ["a.test"] * 6
    if text.count("server_name ") > 1 or re.search(r"(\(|map )\$(http_)?host", text):
        hosts += ["b.test", "www.a.test", "x.b.test", "r1.test"]
    clients = ["127.0.1.5", "127.0.1.6", "127.0.2.7", *(f"{it}.5" for it in re.findall(r"127\.9\.\d+", text)[:3])]
    relevant = {name: values for name, (pattern, values) in HEADERS.items() if re.search(pattern, text)}
    patterns = re.findall(r'"\^((?:/\w+)+)/.*?(/edit|/|\$)"', text)
    methods = ["GET"] * 4 + ["POST", "DELETE", "OPTIONS"] * bool(re.search("request_method|limit_except", text))
    favored = [oddity for oddity, pattern in FAVORED.items() if re.search(pattern, text)]
    requests = []
    for _ in range(PLAIN_REQUESTS):
        target = random.choice(paths) + random.choice([f"/{it}" for it in LEAVES] + ["", "", "s"])
        if patterns and random.random() < 0.3:
            start, end = random.choice(patterns)
            target = f"{start}/{random.choice(SEGMENTS)}{end.strip('$')}"
        target = "/" + target.removeprefix("/")
        if "$arg" in text:
            target += random.choice(["", "?action=delete", "?action=view"])
        port = int(random.choice(ports))
        headers = [f"host: {random.choice(hosts)}{':8080' * (port == 8080)}"]
        headers += [f"{name}: {random.choice(values)}" for name, values in relevant.items() if random.random() < 0.5]
        plain = Request(random.choice(clients), port, random.choice(methods), target, tuple(headers))
        requests += [plain, vary(random, plain, paths, favored)]
    return requests


def behind_balancer(random: Random, plain: Request) -> dict[str, object]:
    """The request as a balancer or CDN that ends TLS forwards it. The config may or may not trust that peer."""
    added = {"x-forwarded-for": random.choice(ADDRESSES), "x-forwarded-proto": random.choice(["https"] * 3 + ["http"])}
    kept = [it for it in plain.headers if it.partition(":")[0] not in added]
    return {"headers": (*kept, *(f"{name}: {value}" for name, value in added.items()))}


def vary(random: Random, plain: Request, paths: list[str], favored: list[str]) -> Request:
    pick, (path, mark, query) = random.choice, plain.target.partition("?")
    host, *others = plain.headers

    def at(*choices: str) -> dict[str, object]:
        return {"target": pick(choices) + mark + query}

    def adding(*headers: str) -> dict[str, object]:
        return {"headers": (*plain.headers, *headers)}

    escaped = re.sub(r"%..|([^/])", lambda it: f"%{ord(it[1]):02x}" if it[1] and pick([0, 0, 1]) else it[0], path)
    upload = {"method": pick(["POST", "PUT"]), "body_bytes": pick([5, 5, 1024, 1025, 1025, 1_200_000])}
    repeated = pick(others or ["x-token"]).partition(":")[0]
    changes = {
        "escape": at(escaped),
        "escaped slash": at("/" + path[1:].replace("/", "%2F", 1), f"{pick(paths)}/x%2F..%2F..{path}"),
        "case": at(path.upper(), path.title()),
        "segments": at(f"/{path}", "//".join(path.rsplit("/", 1)), f"/.{path}", f"/up/..{path}", f"/x/%2e%2e{path}"),
        "suffix": at(*(path + it for it in ["/", ";a.css", "%0A", "%3F.css", "%20", "%25", "/."])),
        "query": {"target": f"{path}?{pick(['q=a%20b', f'next={pick(paths)}/', 'f=a.css', 'f=x.sql'])}"},
        "parameters": {"target": f"{path}?{pick(QUERIES)}"},
        "method": {"method": pick(["HEAD", "HEAD", "POST", "OPTIONS", "PROPFIND", "TRACE", plain.method.lower()])},
        "forged header": adding(pick(FORGED)),
        "balancer": behind_balancer(random, plain),
        "repeated header": adding(f"{repeated}: {pick(HEADERS[repeated][1])}"),
        "host": {
            "headers": (
                pick(
                    [
                        host.replace("test", "TEST"),
                        host.replace("test", "test."),
                        "host: c" + ":8080" * (plain.port == 8080),
                    ]
                ),
                *others,
            )
        },
        "body": upload,
        "chunked body": upload | adding("transfer-encoding: chunked"),
        "range": adding("range: bytes=0-9"),
        "upgrade": adding("connection: upgrade", f"upgrade: {pick(['websocket', 'tcp'])}", "sec-websocket-key: a2V5"),
    }
    oddity = pick([*changes, *favored * 4])
    return replace(plain, oddity=oddity, **changes[oddity])
