"""Stand-ins and checks for the pages about the site and its services."""

import ssl
import uuid
from functools import partial

from harness.acme import Pebble
from harness.checks import check, check_equal, until
from harness.client import request
from harness.servers import Server
from harness.traffic import Traffic
from world import SITE, Page, World

WWW = f"www.{SITE}"
SYSTEM_CAS = "/etc/ssl/certs/ca-certificates.crt"
ROOT_CA = "pebble-root.pem"
LOG = "/var/log/skein/access.log"
CURL_CANNOT_CONNECT = 7
PASSWORD = ("-u", "staff:correct horse")
API_KEY = ("-H", "x-api-key: example-key")


def start_ca(world: World) -> None:
    """Starts pebble in place of Let's Encrypt, with a resolver of its own that points every name at m1."""
    address = world["m1"].address
    flags = ["-dns01=127.0.0.1:53", "-management=127.0.0.1:8055", f"-defaultIPv4={address}"]
    world.box.start("dns", "pebble-challtestsrv", *flags, "-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6=")
    ca = Pebble(world.box, ip=world.bridge.gateway, requires_account=False)
    world.box.write(ROOT_CA, ca.root)
    world.add_host(WWW, address)
    for machine in world.machines.values():
        machine.install("/etc/ssl/pebble.pem", (world.box.home / "pebble.pem").read_text())
        machine.root.run("tee", "-a", SYSTEM_CAS, stdin=ca.root)


def name_ca(world: World) -> str:
    return f'acme: {{ directory: "https://{world.bridge.gateway}:14000/dir", trusted_ca: /etc/ssl/pebble.pem,'


def nodes(world: World) -> list[Server]:
    """The machines that are in the mesh now. Later pages add and remove some."""
    return [world[it["name"]] for it in world.laptop.json("status")["nodes"]]


def visit(world: World, node: Server, url: str, *options: str) -> tuple[str, str]:
    """Verifies the node's certificate. Returns the status with any redirect, and the body."""
    result = "\n%{http_code} %{redirect_url}"
    output = world.laptop.run("curl", "-sS", "--connect-to", f"::{node.address}:", "-w", result, *options, url)
    body, _, status = output.rpartition("\n")
    return status.strip(), body


def expect(world: World, url: str, status: str, *options: str, body: str = "") -> None:
    def responds(node: Server) -> bool:
        found, text = visit(world, node, url, *options)
        check_equal(f"the status of {url} on {node.name}", found, status)
        check(body in text, f"{url} on {node.name} lacks {body!r}: {text}")
        return True

    for node in nodes(world):
        until(f"{node.name} serves {url}", lambda node=node: responds(node))


def check_closed(world: World, name: str, port: int) -> None:
    done = world.laptop.attempt("curl", "-s", f"http://{name}:{port}/")
    check_equal(f"curl's exit code for port {port} of {name}", done.returncode, CURL_CANNOT_CONNECT)


def check_site(world: World) -> None:
    expect(world, f"https://{SITE}/", "200", body="from release")
    expect(world, f"http://{SITE}/cart", f"308 https://{SITE}/cart")
    expect(world, f"https://{WWW}/cart", f"301 https://{SITE}/cart")
    expect(world, f"https://{SITE}/admin", "401")
    expect(world, f"https://{SITE}/admin", "401", "-u", "staff:wrong")
    expect(world, f"https://{SITE}/admin", "200", *PASSWORD, body="/admin")
    path = f"/{uuid.uuid4()}"
    expect(world, f"https://{SITE}{path}", "200")
    for node in nodes(world):
        until(f"{node.name} logs the request", lambda node=node: path in node.root.run("cat", LOG))


def check_no_site(world: World) -> None:
    for node in nodes(world):
        check_closed(world, node.name, 80)
    check(world["m1"].attempt("id", "shop").returncode != 0, "m1 still has the user shop")


def check_routes(world: World) -> None:
    expect(world, f"https://{SITE}/static/shop.css", "200", body="sans-serif")
    expect(world, f"https://{SITE}/products/7", f"301 https://{SITE}/catalogue/7")


def check_no_routes(world: World) -> None:
    expect(world, f"https://{SITE}/static/shop.css", "200", body="from release")


def check_filters(world: World) -> None:
    expect(world, f"https://{SITE}/api/orders", "401")
    expect(world, f"https://{SITE}/api/orders", "200", *API_KEY, body="/api/orders")


def check_no_filters(world: World) -> None:
    expect(world, f"https://{SITE}/api/orders", "200")
    expect(world, f"https://{SITE}/admin", "401")


def check_service(world: World) -> None:
    """The Service has its two instances, its Settings and its Secret, and can be reached only through a node."""
    run = ("sudo", "skein", "run", "shop", "--isolate", "--user", "shop", "--")
    for name in ("m1", "m2"):
        check_equal(f"the secret on {name}", world[name].run(*run, "printenv", "PAYMENT_KEY"), "example-secret\n")
        check_closed(world, name, 3000)
        expect(world, f"https://{SITE}/", "200", body=f" on {name}:")
    stored = world.laptop.skein("config", "get", "Secret", "payments")
    check("example-secret" not in stored, f"the Secret's value is shown: {stored}")
    check("from release" in world["m1"].run(*run, "curl", "-sS", "http://shop/"), "a call to the Service failed")


def check_no_service(world: World) -> None:
    expect(world, f"https://{SITE}/", "200", body="Hello from release 1")
    check(world.laptop.attempt("skein", "config", "get", "Service", "shop").returncode == 4, "the Service still exists")


class Visitors:
    """Requests to every server, as DNS would spread them. They test the pages' claim that the site stays online."""

    def __init__(self) -> None:
        self._traffic: list[Traffic] = []

    def start(self, world: World) -> None:
        trust = ssl.create_default_context(cafile=world.box.home / ROOT_CA)

        def send(node: Server) -> None:
            check_equal("the status", request(f"https://{node.address}/", host=SITE, tls=trust).status, 200)

        self._traffic = [Traffic(f"visits to {it.name}", partial(send, it), 0.2) for it in world.servers]

    def finish(self, _: World) -> None:
        """Fails if any request has failed."""
        for traffic in self._traffic:
            traffic.wait_for_successes(3)
        for traffic in self._traffic:
            traffic.finish()

    def stop(self, _: World) -> None:
        for traffic in self._traffic:
            traffic.stop()


VISITORS = Visitors()
PAGES = {
    "site.md": Page(prepare=start_ca, replace={"acme: {": name_ca}, verify=check_site, verify_undone=check_no_site),
    "routing.md": Page(
        builds_on=["site.md"],
        prepare=VISITORS.start,
        before={"laptop$ skein explain": VISITORS.finish},
        after={f"m{it}$ sudo systemctl restart skein": World.wait_until_synced for it in (1, 2, 3)},
        fails=["laptop$ sed 's|path_prefix: /products"],
        repeats=["laptop$ skein endpoints", "laptop$ skein errors"],
        verify=check_routes,
        verify_undone=check_no_routes,
    ),
    "filters.md": Page(
        builds_on=["routing.md"],
        repeats=["laptop$ skein apply -f filters.yaml --dry-run"],
        verify=check_filters,
        verify_undone=check_no_filters,
    ),
    "services.md": Page(
        builds_on=["filters.md"],
        prepare=VISITORS.start,
        before={"m1$ sudo skein run shop --isolate --user shop -- printenv": VISITORS.finish},
        repeats=["laptop$ skein services"],
        verify=check_service,
        verify_undone=check_no_service,
    ),
    "deploy.md": Page(
        builds_on=["services.md"],
        prepare=VISITORS.start,
        before={
            "m1$ sudo cp -r /srv/shop/releases/2": VISITORS.finish,
            "m1$ sudo ln -sfn releases/1": VISITORS.start,
            "laptop$ sed 's/track: stable": VISITORS.finish,
        },
        background=["laptop$ curl -sSf --rate"],
        fails=["laptop$ sed 's/track: stable"],
        repeats=["laptop$ skein services"],
        verify=lambda world: expect(world, f"https://{SITE}/", "200", body="Good morning from release 1"),
    ),
}
