#!/usr/bin/env python3
# tier: long
# area: proxy
# summary: Signing in through oauth2-proxy and LemonLDAP::NG, with forward auth
# needs: root ip unshare oauth2-proxy=conda:oauth2-proxy
# needs: oidc-provider-mock=pip:oidc-provider-mock==0.3.*,pip:Authlib==1.6.*
# needs: /usr/share/perl5/Lemonldap/NG/Portal/Main.pm=apt:liblemonldap-ng-portal-perl
# needs: /usr/share/perl5/GD/SecurityImage.pm=apt:libgd-securityimage-perl
# needs: /usr/share/perl5/Image/Magick.pm=apt:libimage-magick-perl
"""Follows docs/traffic/filters/oidc.md over plain HTTP, with a client that keeps cookies and follows redirects.

Both sign-in services are the real ones. oauth2-proxy's identity provider is a test server.
"""

import http.cookiejar
import json
import re
import secrets
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Mapping
from typing import NamedTuple

from harness.addresses import is_refused
from harness.checks import TIMEOUT_SECONDS, check_equal, confirm, eventually, passed, until
from harness.client import request
from harness.manual import code_blocks
from harness.meshes import single_node
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Handler, Upstream

APP, PORTAL = "http://app.example.com", "http://auth.example.com"
PAGE = "/docs/a%20b?q=1%262&next=%2Fx+y"
FORGED = {
    "x-forwarded-uri": "/public",
    "x_forwarded_uri": "/public",
    "x-original-uri": "/public",
    "x-forwarded-for": "192.0.2.1",
    "x-real-ip": "192.0.2.1",
    "x-auth-request-email": "forged",
    "x_auth_request_email": "forged",
    "x-auth-request-groups": "forged",
}
NGINX_OAUTH2_PROXY = """
listen 8080;
server_name old.example.com;
proxy_set_header Host $http_host;
location /oauth2/ { proxy_pass http://127.0.0.1:4180; }
location = /oauth2/auth { proxy_pass http://127.0.0.1:4180; proxy_pass_request_body off; }
location @start { return 302 /oauth2/start?rd=$scheme://$host$request_uri; }
location / {
    auth_request /oauth2/auth;
    error_page 401 = @start;
    auth_request_set $who $upstream_http_x_auth_request_email;
    auth_request_set $session $upstream_http_set_cookie;
    if ($session ~ ";") { set $first $session; }
    add_header Set-Cookie $session;
    proxy_set_header X-Who $who;
    proxy_pass http://127.0.0.1:9000;
}
"""


class Application(Handler):
    def do_GET(self) -> None:
        headers = {name.lower(): ", ".join(self.headers.get_all(name)) for name in self.headers}
        self.respond(200, json.dumps(headers | {"request": f"{self.command} {self.path} {self.read_body()}".strip()}))

    do_PUT = do_GET


class Page(NamedTuple):
    status: int
    url: str
    text: str

    def seen(self) -> dict[str, str]:
        """What the application has received."""
        check_equal(f"the status of {self.url}", self.status, 200)
        return json.loads(self.text)


class User:
    def __init__(self) -> None:
        self.jar = http.cookiejar.CookieJar()
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(self.jar)
        self.opener = urllib.request.build_opener(*handlers)

    def open(self, url: str, method: str = "GET", headers: Mapping[str, str] | None = None, **form: str) -> Page:
        body = urllib.parse.urlencode(form).encode() or None
        sent = urllib.request.Request(url, body, {"accept": "text/html", **(headers or {})}, method=method)
        try:
            response = self.opener.open(sent, timeout=TIMEOUT_SECONDS)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return Page(response.status, response.url, response.read().decode())

    def cookies(self) -> dict[str, str | None]:
        return {cookie.name: cookie.value for cookie in self.jar}


def wait_for_port(port: int) -> None:
    until(f"port {port} is open", lambda: not is_refused("127.0.0.1", port))


def protect(node: Node, settings: str) -> None:
    host = "kind: VirtualHost\nname: app\ndomains: [app.example.com]\nroutes: [{to: app}]\n"
    node.apply(f"{host}filters: [{{ext_authz: {settings}}}]", "--wait", "--accept-impact")


def start_oauth2_proxy(box: Sandbox, node: Node) -> None:
    replacements = {"https://id.example.com": "http://127.0.0.1:9400", "=1h": "=1s", ":443": ":80", "tls: auto\n": ""}
    command, config = (it for it in code_blocks("traffic/filters/oidc.md", replacements) if "oauth2-proxy" in it)
    # A token of this size makes oauth2-proxy split its session over several cookies.
    claims = {"sub": "ann", "email": "ann@example.com", "name": secrets.token_urlsafe(3000)}
    box.start("provider", "oidc-provider-mock", "--host=127.0.0.1", "--port=9400", "--user-claims", json.dumps(claims))
    wait_for_port(9400)
    flags = ["--cookie-secure=false", "--skip-auth-route=^/public", "--trusted-ip=192.0.2.1"]
    # The nginx recipe returns to an absolute URL, which needs this behind nginx too.
    flags += ["--whitelist-domain=old.example.com:8080"]
    env = {f"OAUTH2_PROXY_{name}": secrets.token_hex(16) for name in ["CLIENT_ID", "CLIENT_SECRET", "COOKIE_SECRET"]}
    box.start("oauth2-proxy", *command.replace("\\", "").split(), *flags, env=env)
    wait_for_port(4180)
    node.apply(config, "--wait")


def check_session(user: User) -> None:
    public = user.open(APP + "/public", headers={"x-forwarded-host": "other.test", **FORGED}).seen()
    check_equal("the client", public.pop("x-forwarded-for"), "127.0.0.1")
    confirm(not public.keys() & {*FORGED, "x-forwarded-host"}, "a new mesh removes forwarded and identity headers")
    check_equal("an anonymous PUT", user.open(APP + "/a", "PUT", a="1").status, 401)

    seen = user.open(user.open(APP + PAGE).url, "POST", sub="ann").seen()
    check_equal("the page after signing in", seen["request"], f"GET {PAGE}")
    seen = user.open(APP + "/a", "PUT", FORGED, a="1").seen()
    check_equal("a write", [seen["request"], seen["x-auth-request-email"]], ["PUT /a a=1", "ann@example.com"])
    confirm("forged" not in json.dumps(seen), "a user signs in, returns to the page, and has only their own identity")

    parts = {name: value for name, value in user.cookies().items() if re.fullmatch(r"_oauth2_proxy_\d", name)}
    confirm(len(parts) > 1, "the session has several cookies")
    eventually(
        "a refresh replaces all of them",
        lambda: user.open(APP).seen() and not parts.items() & user.cookies().items(),
    )
    check_equal("the refreshed session", user.open(APP).seen()["x-auth-request-user"], "ann")


def check_exemptions(node: Node, user: User) -> None:
    protect(node, "{protocol: forward_auth, url: 'http://127.0.0.1:4180/oauth2/auth?allowed_groups=admins'}")
    confirm(user.open(APP).status == 403, "a user outside the group in the URL is denied")
    # In Envoy's protocol the client receives oauth2-proxy's 202.
    for settings, exempt in [
        ("protocol: forward_auth, path: /oauth2/auth", 200),
        ("path_prefix: '/oauth2/auth?rd=', request_headers: [cookie, x-*]", 202),
    ]:
        protect(node, f"{{cluster: oauth2-proxy, {settings}}}")
        check_equal("the exempt path", request(APP + "/public").status, exempt)
        for path in ["/app", "/public/../app", "/public/%2e%2e/app", "//app/public", "/app?/public"]:
            check_equal(f"{path} with {settings}", request(APP + path, headers=FORGED).status, 401)
    passed("no header or spelling claims an exempt path or address, in either protocol")


def check_imported_recipe(box: Sandbox, node: Node, user: User) -> None:
    node.apply(box.run("skein", "import", "nginx", box.write("a.conf", NGINX_OAUTH2_PROXY)), "--wait")
    site, forged = "http://old.example.com:8080", {"x-who": "forged", **FORGED}
    check_equal("an anonymous PUT", user.open(site + "/a", "PUT", forged, a="1").status, 401)
    page = user.open(user.open(site + PAGE).url, "POST", sub="ann")
    check_equal("the page after signing in", [page.url, page.seen()["request"]], [site + PAGE, f"GET {PAGE}"])
    seen = user.open(site + "/a", "PUT", forged, a="1").seen()
    check_equal("a write", [seen["request"], seen["x-who"]], ["PUT /a a=1", "ann@example.com"])
    passed("a user signs in through a recipe that was imported from nginx")


def start_lemonldap(box: Sandbox, node: Node) -> None:
    storage = {"Directory": str(box.home), "LockDirectory": str(box.home)}
    config = {
        "cfgNum": 1,
        "cfgDate": 1,
        "authentication": "Demo",
        "userDB": "Same",
        "port": 80,
        "key": secrets.token_hex(8),
        "domain": "example.com",
        "portal": PORTAL + "/",
        "globalStorageOptions": storage,
        "persistentStorageOptions": storage,
        "localSessionStorageOptions": {"cache_root": str(box.home)},
        "locationRules": {"app.example.com": {"^/public": "skip", "^/admin": "deny", "default": "accept"}},
        "exportedHeaders": {"app.example.com": {"Auth-User": "$uid"}},
    }
    box.write("lmConf-1.json", json.dumps(config))
    settings = box.write(
        "lemonldap-ng.ini",
        "[all]\nlogLevel = warn\nlogger = Lemonldap::NG::Common::Logger::Std\n"
        f"[configuration]\ntype = File\ndirName = {box.home}\n"
        "[portal]\ntemplateDir = /usr/share/lemonldap-ng/portal/templates\nstaticPrefix = /static\nlanguages = en\n",
    )
    for port, part in [(8182, "Portal::Main"), (8183, "Handler::Server::Traefik")]:
        app = box.write(f"{port}.psgi", f"use Lemonldap::NG::{part}; Lemonldap::NG::{part}->run({{}});")
        command = ["plackup", "--env=deployment", f"--listen=127.0.0.1:{port}", app]
        box.start(f"lemonldap-{port}", *command, env={"LLNG_DEFAULTCONFFILE": str(settings)})
        wait_for_port(port)
    node.apply(
        "{kind: Cluster, name: portal, endpoints: ['127.0.0.1:8182']}\n---\n"
        "{kind: VirtualHost, name: portal, domains: [auth.example.com], routes: [{to: portal}]}"
    )
    protect(node, "{protocol: forward_auth, url: 'http://127.0.0.1:8183/', upstream_headers: [auth-*, cookie]}")


def check_lemonldap(user: User) -> None:
    forged = {"auth-user": "forged", **FORGED}
    check_equal("the anonymous user", user.open(APP + "/public", headers=forged).seen().get("auth-user"), None)
    form = user.open(APP + PAGE, headers=forged)
    confirm(form.url.startswith(PORTAL), "LemonLDAP::NG's own redirect reaches the client")
    token = re.findall(r'name="token" value="([^"]+)"', form.text)[0]
    # An account of the Demo backend.
    seen = user.open(form.url, "POST", user="dwho", password="dwho", token=token).seen()
    check_equal("the page after signing in", seen["request"], f"GET {PAGE}")
    seen = user.open(APP + "/a", "PUT", forged, a="1").seen()
    check_equal("a write", [seen["request"], seen["auth-user"]], ["PUT /a a=1", "dwho"])
    confirm("lemonldap=" not in seen["cookie"], "the application gets the user, but not the session")
    confirm(user.open(APP + "/admin", headers=forged).status == 403, "its rules apply to the real path")


def main() -> None:
    with sandbox(isolated=True) as box:
        box.replace_file("/etc/hosts", "127.0.0.1 localhost app.example.com auth.example.com old.example.com\n")
        Upstream(port=9000, handler=Application)
        node, user = single_node(box), User()
        start_oauth2_proxy(box, node)
        check_session(user)
        check_exemptions(node, user)
        start_lemonldap(box, node)
        check_lemonldap(User())
        check_imported_recipe(box, node, User())


if __name__ == "__main__":
    main()
