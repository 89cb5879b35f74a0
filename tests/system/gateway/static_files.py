#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: Static files on a server and an agent, beside nginx and Caddy
# needs: root ip unshare curl nginx=deb:nginx caddy
"""Serves one site with Skein, nginx and Caddy, and compares the responses.

Skein must agree with both, unless a case names the one that it follows. Then the site and its config are changed.
"""

import fcntl
import functools
import gzip
import hashlib
import os
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from harness.checks import check, check_equal, confirm, eventually, passed, until
from harness.client import Response, request
from harness.nodes import LoopbackNode
from harness.sandbox import Sandbox, sandbox

URLS = {name: f"http://127.0.0.{n}:8080" for n, name in enumerate(["server", "agent", "nginx", "caddy"], 1)}
SKEIN = """
{ kind: Listener, name: edge, bind: ":8080", protocol: http }
---
kind: VirtualHost
name: site
listeners: [edge]
domains: ["*"]
escaped_slashes: keep
routes:
  - { match: { path_prefix: /alias }, rewrite: { path_prefix: / }, files: { root: WWW/docs } }
  - { match: { path_prefix: /spa }, files: { root: WWW, fallback: /index.html } }
  - { match: { path_prefix: /pages }, files: { root: WWW, extensions: [html] } }
  - match: { path_prefix: /only }
    files: { root: WWW, candidates: [file: "{path}.html", file: "{path}/index.html", file: /a.css] }
  - files: { root: WWW, precompressed: [gzip] }
"""
NGINX = """
daemon off; master_process off; pid nginx.pid;
events {}
http {
  access_log off; absolute_redirect off; gzip_static on;
  client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
  types { text/html html; text/css css; application/wasm wasm; }
  server {
    listen 127.0.0.3:8080;
    root WWW;
    location /alias/ { alias WWW/docs/; }
    location /spa/ { try_files $uri $uri/ /index.html; }
    location /pages/ { try_files $uri $uri.html $uri/ =404; }
    location /only/ { try_files $uri.html $uri/index.html /a.css; }
  }
  include imported.conf;
}
"""
# nginx serves this itself, and Skein its import.
IMPORTED = r"""
server {
  listen ADDRESS:8081;
  root WWW;
  types { text/html html; text/css css; }
  charset iso-8859-1;
  location / { try_files $uri $uri/ /index.html; add_header X-A root; }
  location ~ \.html$ { add_header X-A page; }
  location /only/ { try_files $uri.html $uri/index.html =404; }
  location ^~ /up/ { alias WWW/pages/; types { } default_type application/octet-stream; }
  location = /association { alias WWW/a.css; default_type application/json; }
  location /spa/ { try_files $uri @app; add_header X-A file; }
  location @app { proxy_pass http://127.0.0.4:8080; add_header X-A app; charset off; }
}
"""
IMPORTED_PATHS = """/ /docs /docs/ /pages /pages/ /pages/a/ /a.css /none /none/ /none.html /a/.git /a%2Fb /only/a
    /only/d /only/d/ /only/x.sql /up/a.html /up/a/ /association /spa/a.css /spa/none""".split()
CADDY = """{
  admin off
  auto_https off
}
:8080 {
  bind 127.0.0.4
  root * WWW
  handle_path /alias/* {
    root * WWW/docs
  }
  handle /spa/* {
    try_files {path} {path}/ /index.html
  }
  handle /pages/* {
    try_files {path} {path}.html {path}/
  }
  handle /only/* {
    try_files {path}.html {path}/index.html /a.css
  }
  file_server {
    precompressed gzip
  }
}
"""
PAST = "Sun, 09 Sep 2001 01:46:40 GMT"
# A request and its headers, in which TAG and DATE are the server's own validators.
BOTH = [
    *(f"GET {path}" for path in "/ /docs/ /docs /a.css?v=1 /docs/../a.css //a.css /%61.css /none".split()),
    *(f"GET {path}" for path in "/%C3%A9%20+.css /empty.css /big.wasm /alias/ /alias/none /spa/a/b".split()),
    *(f"GET /pages/{name}" for name in ["a", "a.html", "a/", "none"]),
    *(f"GET /big.wasm|range: bytes={it}" for it in ["0-0", "5-", "-5", "70000-900000", "9-99999999", "99999999-"]),
    *(f"GET {path}" for path in "/only/a /only/d /only/x.sql /alias/up/a.html /spa/a%2Fb /spa/.git".split()),
    "HEAD /big.wasm",
    "GET /a.css|if-none-match: TAG",
    'GET /a.css|if-none-match: "x", W/TAG',
    "GET /a.css|if-none-match: *",
    'GET /a.css|if-none-match: "x"|if-modified-since: DATE',
    "GET /a.css|if-modified-since: DATE",
    f"GET /a.css|if-modified-since: {PAST}",
    f"GET /a.css|if-unmodified-since: {PAST}",
    *(f"GET /a.css|if-match: {it}" for it in ["TAG", "W/TAG", "*"]),
    *(f"GET /a.css|range: bytes=1-2|if-range: {it}" for it in ["TAG", "W/TAG", "DATE", PAST]),
    *(f"GET /a.css|accept-encoding: {it}" for it in ["gzip", "br", "br, gzip;q=0.5", "gzip;q=0"]),
]
ONLY = {
    "nginx": ["GET /docs?a=b", "DELETE /a.css", "GET /a.css/", "GET /docs/index.html", "GET /a.css|range: lines=1-2"],
    "caddy": ["GET /pages/", f"GET /a.css|if-none-match: TAG|if-modified-since: {PAST}"],
}


def write_site(www: Path) -> None:
    names = "index.html docs/index.html pages/a.html pages/a/index.html only/a.html only/d/index.html only/x.sql"
    for name in [*names.split(), "spa/a.css", "a.css", "é +.css"]:
        (www / name).parent.mkdir(parents=True, exist_ok=True)
        (www / name).write_text(name)
    (www / "docs/up").symlink_to("../pages")
    (www / "empty.css").touch()
    (www / "a.css.gz").write_bytes(gzip.compress(b"a.css"))
    (www / "big.wasm").write_text(os.urandom(5_000_000).hex())
    with open(www / "huge", "wb") as file:
        file.truncate(65 << 20)


def summary(response: Response) -> tuple[object, ...]:
    status, headers = response.status, response.headers
    if status in (301, 308):
        return "redirect", headers["location"]
    if status >= 300:
        return status, headers["content-range"]
    fields = [headers[name] for name in ["content-range", "content-encoding", "last-modified"]]
    # Caddy does not always announce the length of a variant.
    length = headers["content-encoding"] or headers["content-length"]
    return status, headers.get_content_type(), *fields, length, hash(response.text)


def ask(server: str, case: str) -> tuple[object, ...]:
    known = request(f"{URLS[server]}/a.css").headers
    line, *headers = case.replace("TAG", known["etag"]).replace("DATE", known["last-modified"]).split("|")
    method, path = line.split()
    return summary(request(URLS[server] + path, method, headers=dict(it.split(": ") for it in headers)))


def compare() -> None:
    differences = []
    for peer, cases in ONLY.items():
        for case in BOTH + cases:
            found = {name: ask(name, case) for name in ["server", "agent", peer]}
            if len(set(found.values())) > 1:
                differences.append(f"{case}: {found}")
    check(not differences, "\n".join(differences))
    passed(f"{len(BOTH)} requests get the same response from nginx and Caddy")


def compare_import(box: Sandbox, server: LoopbackNode, site: str) -> None:
    def observe(ip: str, path: str) -> tuple[object, ...]:
        response = request(f"http://{ip}:8081{path}")
        content = (response.headers["content-type"], response.text) if response.status == 200 else None
        return response.status, response.headers.get_all("x-a"), content

    server.apply(box.run("skein", "import", "nginx", box.write("site.conf", site.replace("ADDRESS:", ""))))
    for path in IMPORTED_PATHS:
        check_equal(f"{path} after an import", observe("127.0.0.1", path), observe("127.0.0.3", path))


def check_growth(www: Path) -> None:
    line = "0123456789\n"
    with open(www / "log", "w", buffering=1) as log, ThreadPoolExecutor(1) as client:
        log.write(line * 500_000)
        for name, url in URLS.items():
            download = client.submit(request, f"{url}/log")
            while not wait([download], timeout=0.001).done:
                log.write(line)
            confirm(download.result().text.startswith(line * 500_000), f"{name} serves a file that grows")


def has_tag_of_content(file: Path) -> bool:
    tags = {request(f"{URLS[name]}/{file.name}", "HEAD").headers["etag"] for name in ["server", "agent"]}
    return tags == {f'"{hashlib.sha256(file.read_bytes()).hexdigest()[:32]}"'}


def check_tags(www: Path) -> None:
    eventually("a huge file gets its ETag", lambda: has_tag_of_content(www / "huge"))
    file = www / "a.css"
    before = file.stat()
    confirm(has_tag_of_content(file), "the nodes agree on an ETag")
    file.write_text("b.css")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    eventually("the ETag changes although size and mtime do not", lambda: has_tag_of_content(file))


def check_stall(www: Path) -> None:
    """A lease makes `open` block, as a stalled disk does."""
    url = URLS["agent"]
    signal.signal(signal.SIGIO, signal.SIG_IGN)
    with open(www / "stalled", "w") as file, ThreadPoolExecutor(40) as clients:
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        waiting = [clients.submit(request, f"{url}/stalled") for _ in range(40)]
        until("the node opens the file", lambda: fcntl.fcntl(file, fcntl.F_GETLEASE) != fcntl.F_WRLCK)
        check_equal("stalled requests", {it.result().status for it in waiting}, {504})
        confirm(request(f"{url}/alias/").status == 200, "a stalled root blocks neither the worker nor another root")
    eventually("the root recovers", lambda: request(f"{url}/stalled").status == 200)


def check_changes(box: Sandbox, server: LoopbackNode, config: str) -> None:
    explained = server.skein("explain", f"{URLS['server']}/pages/a")
    confirm("serve /pages/a or /pages/a.html or /pages/a/index.html" in explained, "explain lists the candidates")
    apply = ["skein", "apply", "-f", "-", "--rollout", "--timeout=60s", *server.connection_flags()]
    unused = config.replace("routes:", "routes:\n  - { match: { path: /new }, files: { root: ROOT } }")
    for changed, reason in [
        (config.replace("/www", "/www/typo"), "does not exist"),
        (unused.replace("ROOT", str(server.data_dir)), "is not allowed"),
    ]:
        done = box.attempt(*apply, stdin=changed)
        check(done.returncode != 0 and reason in done.stdout + done.stderr, f"{reason}: {done}")
        passed(f"a change fails if its root {reason}")


def main(box: Sandbox) -> None:
    www = box.home / "www"
    write_site(www)
    config, nginx, caddy = (text.replace("WWW", str(www)) for text in [SKEIN, NGINX, CADDY])
    site = IMPORTED.replace("WWW", str(www))
    box.write("imported.conf", site.replace("ADDRESS", "127.0.0.3"))
    box.start("nginx", "nginx", "-p", box.home, "-e", "stderr", "-c", box.write("nginx.conf", nginx))
    box.start("caddy", "caddy", "run", "--adapter=caddyfile", "--config", box.write("Caddyfile", caddy))
    server = LoopbackNode(box, "n1", "127.0.0.1", "--workers=1", f"--files-root={www}")
    server.start("init").wait_until_ready()
    settings = box.write("agent.yaml", f"files-root: [{www}]")
    agent = LoopbackNode(box, "n2", "127.0.0.2", "--workers=1", f"--config={settings}")
    agent.start("join", server.token("agent")).wait_until_ready()
    server.apply(config)
    for name, url in URLS.items():
        until(f"{name} responds", functools.partial(request, f"{url}/"))
    compare()
    body = box.run("curl", "-sS", "--http2-prior-knowledge", f"{URLS['agent']}/big.wasm")
    confirm(body == (www / "big.wasm").read_text(), "curl downloads over HTTP/2")
    check_tags(www)
    check_changes(box, server, config)
    check_growth(www)
    compare_import(box, server, site)
    check_stall(www)
    server.kill()
    agent.restart(signal.SIGKILL)
    check_equal("an agent that restarts alone", request(f"{URLS['agent']}/").text, "index.html")


if __name__ == "__main__":
    with sandbox(isolated=True) as host:
        main(host)
