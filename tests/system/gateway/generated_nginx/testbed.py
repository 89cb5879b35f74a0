"""Runs cases on nginx, and their imports side by side on one long-lived node."""

import base64
import gzip
import ipaddress
import itertools
import json
import os
import re
import socket
import ssl
from dataclasses import dataclass, field, replace
from typing import Any

from configs import DIRECTORIES
from harness.certificates import make_certificate, openssl
from harness.checks import Failure, check, until
from harness.client import request
from harness.nodes import LoopbackNode
from harness.sandbox import Sandbox
from harness.upstreams import Upstream
from model import Case, Config
from wire import AUTH_PORT, Client, Outcome, Recorder
from workload import FILES

NGINX = "127.0.0.3"
MAIN = """
daemon off; master_process off; pid nginx.pid; error_log stderr emerg;
events {}
http {
  access_log off;
  client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
  include traced.conf;
}
"""


@dataclass
class Run:
    case: Case
    ip: str
    # nginx's error, if it refuses the config.
    invalid: str = ""
    # Skein's error, if the import crashes or the node refuses its output.
    error: str = ""
    # Empty unless the import exits with 0.
    imported: str = ""
    findings: list[dict[str, Any]] = field(default_factory=list)
    nginx: list[Outcome] = field(default_factory=list)
    skein: list[Outcome] = field(default_factory=list)
    # For each request, the lines of the blocks that it entered in nginx.
    traces: list[set[int]] = field(default_factory=list)


class Testbed:
    def __init__(self, box: Sandbox) -> None:
        self.box = box
        self.addresses = map(str, ipaddress.ip_network("127.16.0.0/12").hosts())
        self.node = LoopbackNode(box, "n1", "127.0.0.2", "--workers=1", f"--files-root={box.home}/www").start("node")
        for directory, name in itertools.product(["", *DIRECTORIES], FILES):
            path = box.home / f"www{directory}/{name}"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"file: {directory}/{name}")
            if name == "a.css":
                path.with_name("a.css.gz").write_bytes(gzip.compress(path.read_bytes() + b".gz"))
        box.write("users", "ann:{SHA}0nofEXcSAJSXFLGvmfBIpBb11vQ=\n")
        box.write("nginx.conf", MAIN)
        openssl(box, "genpkey -genparam -algorithm DH -pkeyopt group:ffdhe2048 -out dh.pem")
        make_certificate(box, "ca")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(*make_certificate(box, "site", "DNS:a.test", ca="ca"))
        self.client = Client(box.home)
        for port in (9000, 9001, AUTH_PORT, 9443):
            Upstream(port=port, handler=Recorder, state=self.client.received, tls=tls if port == 9443 else None)
        self.node.wait_until_ready()

    def run(self, cases: list[Case]) -> list[Run]:
        runs = self._run_once(cases)
        reordered = {index: case for index, run in enumerate(runs) if (case := with_refusals_last(run)) != run.case}
        for index, run in zip(reordered, self._run_once(list(reordered.values())), strict=True):
            runs[index] = run
        return runs

    def _run_once(self, cases: list[Case]) -> list[Run]:
        runs = [Run(case, next(self.addresses)) for case in cases]
        for run in runs:
            self._import(run)
            if run.imported or run.error:
                self._run_nginx(run)
        if ready := [it for it in runs if it.imported and not it.invalid]:
            self._run_skein(ready)
        return runs

    def _fill(self, text: str, ip: str) -> str:
        return text.replace("${DIR}", str(self.box.home)).replace("${IP}", ip)

    def _import(self, run: Run) -> None:
        # The first line also opens `http`, so that the report has the config's line numbers.
        file = self.box.write("site.conf", f"events {{}} http {{ {self._fill(run.case.config.text, run.ip)} }}")
        done = self.box.attempt(os.environ.get("SKEIN_IMPORTER", "skein"), "import", "nginx", file, "-o", "json")
        if done.returncode not in (0, 3):
            run.error = f"the import exited with {done.returncode}: {done.stderr}"
        elif done.stdout:
            report = json.loads(done.stdout)
            run.findings = report.get("findings", [])
            run.imported = with_prefix(report["config"], f"c{run.ip}-") if done.returncode == 0 else ""

    def _run_nginx(self, run: Run) -> None:
        box, config = self.box, run.case.config
        box.write("traced.conf", self._fill(with_trace(config), NGINX))
        trace, pid = box.write("trace.txt", ""), box.write("nginx.pid", "")
        nginx = box.start("nginx", "nginx", "-p", box.home, "-e", "stderr", "-c", box.home / "nginx.conf")
        until("nginx listens", lambda: nginx.poll() is not None or pid.read_text())
        if nginx.poll() is not None:
            run.invalid = nginx.log().strip()
            return
        run.nginx = self.client.send_all(NGINX, run.case.requests)
        # nginx logs a refused upload when its connection closes, which it notices before a further request.
        self.client.send(NGINX, -1, replace(run.case.requests[0], method="TRACE", body_bytes=0))
        # Without a master, nginx misses a signal that arrives just before it waits for events.
        until("nginx exits", lambda: nginx.terminate() or nginx.poll() is not None)
        run.traces = [{0} for _ in run.nginx]
        for index, blocks in re.findall(r"(?m)^(\d+) ([\d ]*)", trace.read_text()):
            for block in map(int, blocks.split()):
                run.traces[int(index)].update((block, *config.parents[block]))

    def _write(self, operations: list[dict[str, Any]]) -> None:
        """Changes the config as an etcd client. The impact report of `apply` would take most of the check's time."""
        body = json.dumps({"success": operations}).encode()
        response = request(f"http://{self.node.address('client')}/v3/kv/txn", "POST", body)
        check(response.status == 200, response.text)

    def _run_skein(self, runs: list[Run]) -> None:
        self._write(
            [{"request_delete_range": {"key": encode("/skein/config/"), "range_end": encode("/skein/config0")}}]
        )
        config = "---\n".join(it.imported for it in runs)
        try:
            self._write([put(it) for it in config.split("---\n")])
            for address in re.findall(r'(?m)^bind: "(.*):(\d+)"', config):
                until("Skein listens", lambda it=address: socket.create_connection(it).close() or True)
        except Failure as error:
            if not self.node.is_running():
                raise
            if len(runs) == 1:
                runs[0].error = str(error)
            else:
                self._run_skein(runs[::2])
                self._run_skein(runs[1::2])
            return
        for run in runs:
            run.skein = self.client.send_all(run.ip, run.case.requests)


def with_refusals_last(run: Run) -> Case:
    """Skein refuses some requests before a rate limit counts them, which would shift all later results."""
    if "limit_req " not in run.case.config.text or not run.skein:
        return run.case
    pairs = zip(run.case.requests, run.skein, strict=True)
    ordered = sorted(pairs, key=lambda it: it[1].status in (400, 413) or bool(it[0].header("upgrade")))
    return replace(run.case, requests=[it[0] for it in ordered])


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def put(resource: str) -> dict[str, Any]:
    kind, name = re.findall(r'(?m)^(?:kind|name): "?([^"\n]+)', resource)
    return {"request_put": {"key": encode(f"/skein/config/default/{kind}/{name}"), "value": encode(resource)}}


def with_trace(config: Config) -> str:
    """Has nginx log the blocks that each request enters. It can respond in the last one before it runs `set`."""
    formats, lines = [], []
    for number, line in config.lines.items():
        lines += [line] * (config.name(number) != "access_log")
        if config.is_traced(number):
            lines.append(f'set $trace "$trace {number}";')
            if config.name(number) != "if":
                formats.append(f'log_format block{number} "$http_x_index {number} $trace";')
                lines.append(f"access_log trace.txt block{number};")
    return "\n".join(formats + lines)


def with_prefix(config: str, prefix: str) -> str:
    """Renames the resources, so that imports share neither names nor state."""
    config = re.sub(r'(?m)(^name: |(?<![\w-])(?:to|cluster): )("?)(?=\w)', rf"\1\2{prefix}", config)
    return re.sub(r"(?m)(?<=^listeners: ).*", lambda it: re.sub(r"[\w.-]+", rf"{prefix}\g<0>", it[0]), config)
