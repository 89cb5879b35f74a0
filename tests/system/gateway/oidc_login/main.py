#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: The oidc filter in Chromium with two providers, through refreshes, a killed node and a lost quorum
# needs: root ip unshare openssl node chromium chromedriver node:oidc-provider=npm:oidc-provider@9
# needs: oidc-provider-mock=pip:oidc-provider-mock==0.3.*,pip:Authlib==1.6.*
# takes: 3m
"""Follows docs/traffic/filters/oidc.md on three servers and an agent, behind a TCP load balancer."""

import contextlib
import json
import re
import secrets
import select
import signal
import socket
import socketserver
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import parse_qs, urlsplit

from harness.browser import Browser
from harness.certificates import make_certificate
from harness.checks import check_equal, confirm, eventually, passed, until
from harness.client import Response, request
from harness.manual import code_blocks
from harness.meshes import Mesh, loopback_nodes
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream
from provider import start_provider, submit_login

HOST, ISSUER, SECOND_ISSUER = "app.example.com", "http://127.0.0.1:9400", "http://127.0.0.1:9401"
APP, PAGE = f"https://{HOST}", "/docs/a%20b?q=1%262&next=//x+y"
CLIENT_SECRET = "a+b=c:d%e f"
OLD_SECRET = "an-expired-secret"


class Application(Handler):
    def do_GET(self) -> None:
        self.respond(200, json.dumps({name.lower(): value for name, value in self.headers.items()}))


def balance(nodes: list[Node]) -> None:
    """Relays each connection to the first node that runs."""

    class Relay(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            ip = next((node for node in nodes if node.is_running()), nodes[0]).ip
            with contextlib.suppress(OSError), socket.create_connection((ip, 443)) as upstream:
                peers = {self.request: upstream, upstream: self.request}
                while data := (ready := select.select(peers, [], [])[0][0]).recv(65536):
                    peers[ready].sendall(data)

    server = socketserver.ThreadingTCPServer(("127.0.0.1", 443), Relay)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()


def provider(change: str = "") -> Any:
    return request(f"{ISSUER}/state?{change}").json()


def virtual_host(issuer: str) -> str:
    return code_blocks("traffic/filters/oidc.md", {"https://id.example.com": issuer})[1]


class Site:
    def __init__(self, box: Sandbox) -> None:
        *servers, self.agent = loopback_nodes(box, 4, "--public-metrics")
        self.mesh = Mesh(servers, [self.agent]).init()
        self.first = self.mesh.leader()
        box.replace_file("/etc/hosts", f"127.0.0.1 localhost {HOST}\n")
        balance([self.first, self.agent])
        ca, _ = make_certificate(box, "ca")
        chain, key = make_certificate(box, "app", f"DNS:{HOST}", ca="ca")
        self.tls = ssl.create_default_context(cafile=ca)
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        client = box.write("client-secret.txt", CLIENT_SECRET + "\r\n")
        files = [f"--from-file=client={client}", "--from-file=cookie=-"]
        self.first.skein("secret", "create", "login", *files, stdin=secrets.token_hex(32))
        tls = f"{{certificates: [{{certificate_chain: {chain}, private_key: {key}}}]}}"
        self.first.apply(
            f"{{kind: Listener, name: edge, bind: ':443', protocol: http, tls: {tls}}}\n---\n"
            f"{{kind: Cluster, name: app, endpoints: ['127.0.0.1:9000']}}\n---\n{virtual_host(ISSUER)}",
            "--wait",
        )
        self.browser = Browser(box, None)
        self.browser.devtools("Security.setIgnoreCertificateErrors", ignore=True)

    def get(self, node: Node, cookie: str, path: str = "/") -> Response:
        headers = {"cookie": cookie, "x-user": "forged", "x_email": "forged"}
        return request(f"https://{node.ip}{path}", host=HOST, headers=headers, tls=self.tls)

    def statuses(self, cookie: str) -> set[int]:
        """Of simultaneous requests to all nodes."""
        with ThreadPoolExecutor(12) as pool:
            return set(pool.map(lambda node: self.get(node, cookie).status, self.mesh.running() * 3))

    def cookie(self) -> str:
        cookies = self.browser.devtools("Network.getCookies", urls=[APP])["cookies"]
        return "; ".join(f"{it['name']}={it['value']}" for it in cookies)

    def enter(self, user: str) -> None:
        submit_login(self.browser, user)
        self.browser.expect("body", f'"x-user": "{user}"')

    def sign_in(self, user: str) -> str:
        self.browser.devtools("Network.clearBrowserCookies")
        self.browser.open(APP)
        self.enter(user)
        return self.cookie()


def check_login(site: Site) -> str:
    browser = site.browser
    browser.open(APP + "/health")
    confirm(browser.script("return fetch('/api').then((it) => it.status)") == 401, "a script gets a 401")
    browser.open(APP + PAGE)
    first = browser.call("/window")
    browser.call("/window", handle=browser.call("/window/new", type="tab")["handle"])
    browser.open(APP + "/second")
    browser.call("/window", handle=first)
    site.enter("ann")
    confirm(browser.call("/url") == APP + PAGE, "a login returns to its page, although another tab has started one")
    cookie = site.cookie()
    confirm(len(cookie) > 10_000 and not browser.script("return document.cookie"), "large claims fit hidden cookies")
    for node in site.mesh.nodes:
        seen = site.get(node, f"a=b; {cookie}", "/admin").json()
        found = [seen.get(name) for name in ["x-user", "x-email", "x_email", "cookie"]]
        check_equal(f"the headers from {node.name}", found, ["ann", "ann@example.com", None, "a=b"])
    confirm("forged" not in site.get(site.agent, "", "/health").text, "every node knows the user, and none is forged")
    return cookie


def check_refresh(site: Site, cookie: str) -> None:
    goal, statuses = provider("domain=new.test")["refreshes"] + 3, set[int]()
    until("three refreshes", lambda: statuses.update(site.statuses(cookie)) or provider()["refreshes"] >= goal)
    check_equal("the statuses and reused tokens", [statuses, provider()["errors"]], [{200}, 0])
    site.browser.open(APP)
    site.browser.expect("body", "ann@new.test")
    confirm(site.cookie() != cookie, "nodes refresh one at a time, and the browser gets the new claims")
    provider("down=1")
    until(
        "a refresh is postponed",
        lambda: statuses.update(site.statuses(cookie))
        or any("postponed an OIDC refresh" in node.process.log() for node in site.mesh.nodes),
    )
    confirm(statuses == {200}, "the session outlasts an outage of the provider")
    provider("down=")
    page = {"accept": "text/html"}
    until("logins start again", lambda: request(APP, headers=page, tls=site.tls).status == 303)


def check_endings(site: Site) -> str:
    cookie = site.sign_in("bob")
    confirm(site.get(site.agent, cookie, "/admin").status == 403, "authorize sees the claims")
    provider("disabled=bob")
    eventually("a disabled user loses the session", lambda: site.statuses(cookie) == {401})
    cookie = site.sign_in("cy")
    revoked = provider()["revoked"]
    site.browser.open(APP + "/oauth2/logout")
    site.browser.expect("button[name=logout]")
    eventually("a logout revokes the refresh token", lambda: provider()["revoked"] > revoked)
    eventually("a logout reaches every node", lambda: not site.cookie() and site.statuses(cookie) == {401})
    return cookie


def check_outages(site: Site, ended: str) -> None:
    cookie = site.sign_in("dee")
    site.first.kill()
    site.browser.open(APP)
    site.browser.expect("body", '"x-user": "dee"')
    passed("the user stays signed in when the leader is killed")
    provider("domain=later.test")
    eventually("the agent still refreshes", lambda: "later.test" in site.get(site.agent, cookie).text, 120)

    site.mesh.server().kill()
    site.agent.restart(signal.SIGKILL)
    check_equal("both sessions", [site.statuses(cookie), site.statuses(ended)], [{200}, {401}])
    confirm(site.statuses(site.sign_in("eve")) == {200}, "sessions, logouts and logins hold without a quorum")
    check_equal("a logout", site.get(site.agent, cookie, "/oauth2/logout").status, 303)
    site.first.start().wait_until_ready()
    eventually("a logout during the outage spreads afterwards", lambda: site.statuses(cookie) == {401})


def check_second_provider(site: Site) -> None:
    cookie = site.sign_in("fay")
    site.first.apply(virtual_host(SECOND_ISSUER))
    eventually("another issuer ends all sessions", lambda: site.statuses(cookie) == {401})
    site.browser.open(APP)
    site.browser.script("const it = document.querySelector('input[name=sub]'); it.value = 'gil'; it.form.submit()")
    site.browser.expect("body", '"x-user": "gil"')
    passed("a provider that is built on Authlib works too")
    cookie = site.cookie()
    # This must precede the first refresh, whose token lasts an hour.
    request(f"{SECOND_ISSUER}/users/gil/revoke-tokens", "POST")
    eventually("a user whom it removes loses the session", lambda: site.statuses(cookie) == {401}, 90)


def check_wrong_secret(site: Site, issuer: str) -> None:
    """Both providers check the client before the code."""
    agent = site.agent
    start = request(f"https://{agent.ip}/", host=HOST, headers={"accept": "text/html"}, tls=site.tls)
    state = parse_qs(urlsplit(start.headers["location"]).query)["state"][0]
    site.get(agent, start.headers["set-cookie"].partition(";")[0], f"/oauth2/callback?code=unused&state={state}")
    eventually(
        f"the agent logs that {issuer} refuses the secret",
        lambda: any(issuer in it and "invalid_client" in it for it in agent.process.log().splitlines()),
    )
    confirm(re.search(r'result="failed".*} [1-9]', agent.admin("/metrics").text), "the login counts as failed")
    doctor = site.first.host.attempt("skein", "doctor", *site.first.connection_flags()).stdout
    confirm("invalid_client" in doctor, "doctor quotes the provider")
    confirm(OLD_SECRET not in doctor + agent.process.log(), "neither shows the secret")


def check_rollouts(site: Site, issuer: str, client_id: str, client_secret: str) -> None:
    node, cookie = site.first, secrets.token_hex(32)

    def secret(client: str) -> str:
        return f"{{kind: Secret, name: login, values: {{client: '{client}', cookie: '{cookie}'}}}}"

    host = virtual_host(issuer).replace("client_id: app", f"client_id: '{client_id}'")
    policy = "{kind: RolloutPolicy, bake: 1s, min_requests: 0}"
    node.apply("\n---\n".join([policy, secret(OLD_SECRET), host]), "--wait")
    check_wrong_secret(site, issuer)
    node.apply(secret(client_secret), "--rollout")
    detail = node.json("rollout", "status")["rollout"]["stages"][0]["detail"]
    confirm("1 provider responds" in detail, f"{issuer} confirms the right client secret")
    confirm("sessions are no evidence" in detail, "the roll-out reports that it saw no login")
    done = node.host.attempt("skein", "apply", "-f", "-", "--rollout", *node.connection_flags(), stdin=secret("wrong"))
    confirm(done.returncode == 1 and "invalid_client" in done.stdout + done.stderr, "a wrong one is reverted")


def main() -> None:
    with sandbox(isolated=True) as box:
        Upstream(port=9000, handler=Application)
        box.start("second-provider", "oidc-provider-mock", "--host=127.0.0.1", "--port=9401", "--token-max-age=20")
        start_provider(box, ISSUER, APP, CLIENT_SECRET)
        site = Site(box)
        check_refresh(site, check_login(site))
        check_outages(site, check_endings(site))
        check_second_provider(site)
        check_rollouts(site, ISSUER, "app", CLIENT_SECRET)
        # This provider accepts any secret of a client that is not registered.
        body, headers = json.dumps({"redirect_uris": [f"{APP}/oauth2/callback"]}), {"content-type": "application/json"}
        client = request(f"{SECOND_ISSUER}/oauth2/clients", "POST", body, headers=headers).json()
        check_rollouts(site, SECOND_ISSUER, client["client_id"], client["client_secret"])


if __name__ == "__main__":
    main()
