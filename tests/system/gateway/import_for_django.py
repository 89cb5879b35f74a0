#!/usr/bin/env python3
# tier: long
# area: imports
# summary: Behind an imported nginx config, Django gets whole uploads, the real client and any upgrade
# needs: root ip unshare python:django=pip:Django==5.2.* gunicorn=pip:gunicorn==23.*
"""Runs Django in one synchronous gunicorn worker. The check itself is the trusted load balancer."""

import contextlib
import http.client
import json
import socket

from harness.checks import TIMEOUT_SECONDS, check_equal, passed, until
from harness.client import request
from harness.meshes import single_node
from harness.sandbox import Sandbox, sandbox

SITE = "http://127.0.0.1:8080"
APPLICATION = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import re_path

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
urlpatterns = [re_path("", lambda it: JsonResponse({**it.headers, "bytes": len(it.read())}))]
application = get_wsgi_application()
"""
NGINX = """
listen 127.0.0.1:8080;
client_max_body_size 50m;
set_real_ip_from 127.0.0.1;
real_ip_header X-Forwarded-For;
location / {
    proxy_pass http://127.0.0.1:9000;
    proxy_http_version 1.1;
    proxy_set_header X-Forwarded-For $remote_addr;
    proxy_set_header X-Forwarded-Proto https;
    proxy_set_header Upgrade $http_upgrade;
    proxy_set_header Connection upgrade;
}
location /list { proxy_pass http://127.0.0.1:9000; proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; }
"""


def check_uploads() -> None:
    connection = http.client.HTTPConnection("127.0.0.1", 8080, timeout=TIMEOUT_SECONDS)
    with socket.create_connection(("127.0.0.1", 8080), TIMEOUT_SECONDS) as stalled, contextlib.closing(connection):
        stalled.sendall(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 5000000\r\n\r\n" + bytes(2_000_000))
        connection.request("POST", "/", (bytes(100_000) for _ in range(30)))
        check_equal("the bytes that Django read", json.load(connection.getresponse())["bytes"], 3_000_000)
    passed("a chunked upload arrives whole, while another upload stalls")


def check_headers() -> None:
    chain = {"x-forwarded-for": "192.0.2.1, 192.0.2.2"}
    for path, sent, name, expected in [
        ("/", chain, "X-Forwarded-For", "192.0.2.2"),
        ("/", chain, "X-Forwarded-Proto", "https"),
        ("/list", chain, "X-Forwarded-For", "192.0.2.1, 192.0.2.2, 192.0.2.2"),
        ("/list", {}, "X-Forwarded-For", "127.0.0.1"),
        ("/", {"connection": "upgrade", "upgrade": "DERP"}, "Upgrade", "DERP"),
        ("/", {"connection": "upgrade", "upgrade": "h2c"}, "Upgrade", None),
    ]:
        seen = json.loads(request(SITE + path, "POST", headers=sent).text)
        check_equal(f"{name} at {path} for {sent}", seen.get(name), expected)
    passed("Django gets the forwarded headers and upgrades that the config names")


def main(box: Sandbox) -> None:
    box.write("shop.py", APPLICATION)
    box.start("gunicorn", "gunicorn", "--bind=127.0.0.1:9000", "--timeout=0", "shop")
    single_node(box).apply(box.run("skein", "import", "nginx", box.write("site.conf", NGINX)), "--wait")
    until("Django responds", lambda: request(SITE + "/").status == 200)
    check_uploads()
    check_headers()


if __name__ == "__main__":
    with sandbox(isolated=True) as machine:
        main(machine)
