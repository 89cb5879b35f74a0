#!/usr/bin/env python3
# tier: long
# area: imports tls
# summary: An imported certbot site outlives its certificate, and renews from pebble
# needs: ip unshare openssl pebble pebble-challtestsrv
"""Follows "Certificates from certbot" in docs/migrate/nginx.md, with a site laid out as by `certbot --nginx`."""

import json
import shutil
import ssl

from acme_mesh import Deployment, start_dns
from harness.acme import Pebble
from harness.certificates import make_certificate, openssl
from harness.checks import check_equal, confirm, eventually
from harness.client import request
from harness.meshes import Mesh, loopback_nodes
from harness.sandbox import Sandbox, sandbox

HOSTS = ["example.com", "www.example.com"]
LIVE = "letsencrypt/live/example.com"
NGINX = """
server {
    server_name example.com www.example.com;
    location / { return 200; }
    listen 443 ssl;
    ssl_certificate LIVE/fullchain.pem;
    ssl_certificate_key LIVE/privkey.pem;
    include /etc/letsencrypt/options-ssl-nginx.conf;
    ssl_dhparam /etc/letsencrypt/ssl-dhparams.pem;
}
server {
    if ($host = www.example.com) { return 301 https://$host$request_uri; }
    if ($host = example.com) { return 301 https://$host$request_uri; }
    listen 80;
    server_name example.com www.example.com;
    return 404;
}
"""


def main(box: Sandbox) -> None:
    live = box.home / LIVE
    live.mkdir(parents=True)
    certificate, key = make_certificate(box, "certbot", ",".join(f"DNS:{it}" for it in HOSTS))
    shutil.copy(certificate, live / "fullchain.pem")
    shutil.copy(key, live / "privkey.pem")
    imported = box.skein("import", "nginx", box.write("site.conf", NGINX.replace("LIVE", str(live))))

    start_dns(box)
    [node] = loopback_nodes(box, 1)
    site = Deployment(Pebble(box), Mesh([node]).init())
    site.point(dict.fromkeys(HOSTS, node.ip))
    node.apply(json.dumps({"kind": "Defaults", "acme": site.ca.settings}) + f"\n---\n{imported}", "--wait")

    def states() -> dict[str, str]:
        return {it["host"]: it["state"] for it in node.json("cert", "list")["certificates"]}

    eventually("every name has a managed certificate", lambda: states() == dict.fromkeys(HOSTS, "valid"))
    trust = ssl.create_default_context(cafile=certificate)
    confirm(request(f"https://{node.ip}/", host=HOSTS[0], tls=trust).status == 200, "certbot's file is still served")

    openssl(box, f"x509 -in certbot.pem -signkey certbot.key -days 0 -out {LIVE}/fullchain.pem")
    site.wait_served("certbot's file expired")
    node.restart()
    site.wait_served("restarted with the expired file")
    first = site.certificate(node, HOSTS[0])
    node.wait_until_ready().skein("cert", "renew", HOSTS[0])
    eventually("the renewed certificate is served", lambda: site.certificate(node, HOSTS[0]) != first)
    # A failed validation would have needed another order.
    check_equal("the CA's orders", site.ca.count_orders(), len(HOSTS) + 1)


if __name__ == "__main__":
    with sandbox(isolated=True) as machine:
        main(machine)
