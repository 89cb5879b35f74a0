"""The guide's stack and its customers."""

import json
import ssl
import uuid
from functools import cached_property

from guide import HERE, Computer, Guide, provide_users_and_programs
from harness.checks import check, check_equal, eventually, until
from harness.client import Response, request
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox

PASSWORD = "of-the-superuser"
# Django accepts this origin only if gunicorn has believed x-forwarded-proto.
FORM = {"origin": "https://shop.example.com", "cookie": f"csrftoken={'a' * 32}", "x-csrftoken": "a" * 32}


class Stack:
    """The three machines are agents, so that they can outlast the server. Customers enter through m3."""

    def __init__(self, box: Sandbox) -> None:
        provide_users_and_programs(box)
        bridge = Bridge(box)
        self.laptop, self.machines = Computer(bridge, 100, "laptop"), [Computer(bridge, it) for it in (1, 2, 3)]
        *self.apps, self.m3 = self.machines
        self.server = Node(Machine(bridge, 9), "--workers=1")
        self.mesh = Mesh([self.server], [Node(it, "--workers=1") for it in self.machines]).init()
        self.mesh.wait_until_synced()
        self.laptop.skein("login", self.server.token("admin"))
        self.laptop.environment["PGPASSWORD"] = PASSWORD
        self.guide = Guide(self.laptop, self.machines)
        # A POST is never retried, so that no retry hides a call that a restart has cut off.
        self.method = "POST"
        for machine in self.apps:
            machine.add_release("1")
            machine.start_unit("sinks", f"python3 {HERE / 'sinks.py'}")

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cadata=until("the root exists", lambda: self.laptop.skein("cert", "root")))

    def call(self, site: str, method: str, path: str, headers: dict[str, str]) -> Response:
        url = f"https://{self.m3.address}{path}"
        return request(url, method, host=f"{site}.example.com", headers=headers, tls=self._tls)

    def order(self, seconds: float = 0.1) -> dict[str, str]:
        response = self.call("shop", self.method, f"/orders/{uuid.uuid4()}?seconds={seconds}", FORM)
        check(response.status == 200, f"status {response.status}: {response.text[:200]}")
        return response.json()

    def sql(self, statement: str, database: str = "shop") -> list[str]:
        """Goes through the guide's `skein forward`."""
        return self.laptop.run("psql", "-h", "127.0.0.1", "-U", "postgres", "-Atc", statement, database).splitlines()

    def instances(self, *services: str) -> str:
        return "".join(self.laptop.skein("services", it) for it in services)

    def edit(self, file: str, old: str, new: str) -> None:
        text = (self.laptop.home / file).read_text()
        check(old in text, f"{file} does not contain {old}")
        self.laptop.write(file, text.replace(old, new))

    def wait_until_running(self, machines: list[Computer], **expected: str) -> None:
        """Waits until each of `machines` has served a new call and finished a new job with these values."""
        calls: dict[str, dict[str, str]] = {}

        def have_worked() -> bool:
            call = self.order()
            calls[call["order"]] = call
            jobs = [it for it in self.jobs() if it["order"] in calls]
            for kind, results in (("calls", calls.values()), ("jobs", jobs)):
                found = {it["machine"] for it in results if expected.items() <= it.items()}
                check_equal(f"the machines without such {kind}", {it.name for it in machines} - found, set())
            return True

        eventually(f"web and worker on {' and '.join(it.name for it in machines)} run with {expected}", have_worked)

    def jobs(self) -> list[dict[str, str]]:
        rows = (it.split("|") for it in self.sql("TABLE shipped"))
        return [{**json.loads(worker), "order": order, "role": role} for order, worker, role in rows]
