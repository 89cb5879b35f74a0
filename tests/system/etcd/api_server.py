"""Kubernetes' API server, with a client that creates numbered ConfigMaps and one that watches them."""

import contextlib
import http.client
import json
import secrets
import ssl
import threading
from typing import Any

from harness.addresses import Ports
from harness.certificates import openssl
from harness.checks import TIMEOUT_SECONDS, TRANSIENT_ERRORS, check, confirm, passed, until
from harness.hosts import Host
from harness.traffic import Traffic

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
WRITES_PER_PHASE = 100


class ApiServer:
    def __init__(self, host: Host, *flags: str) -> None:
        self.token, self.port = secrets.token_hex(), Ports()["api"]
        self.created: list[str] = []
        self.seen: list[str] = []
        host.write("tokens.csv", f"{self.token},admin,admin,system:masters\n")
        openssl(host, "genrsa -out accounts.key 2048")
        host.start(
            "kube-apiserver", "kube-apiserver", *flags,
            "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
            f"--secure-port={self.port}", "--cert-dir=certificates", "--token-auth-file=tokens.csv",
            "--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key",
            "--service-account-issuer=https://kubernetes.default.svc", "--service-cluster-ip-range=10.0.0.0/24",
        )
        self._wait_until_ready()

    def start_clients(self, watch_query: str) -> None:
        watch = self._request("GET", f"{CONFIG_MAPS}?{watch_query}")
        threading.Thread(target=self._collect, args=[watch], daemon=True).start()
        self.writes = Traffic("writes", self._create, 0.005)

    def wait_for_writes(self) -> None:
        self.writes.wait_for_successes(WRITES_PER_PHASE)

    def objects(self) -> dict[str, Any]:
        return {item["metadata"]["name"]: item for item in json.load(self._request("GET", CONFIG_MAPS))["items"]}

    def finish(self) -> None:
        """Stops writing, and checks that no ConfigMap and no event was lost."""
        self.writes.stop()
        until("the last write has a known outcome", self._create)
        difference = set(self.objects()) ^ set(self.created)
        check(not difference, f"lost or unexpected ConfigMaps: {difference}")
        passed(f"all {len(self.created)} ConfigMaps are there; {len(self.writes.errors())} writes were retried")
        until("the watch has caught up", lambda: len(self.seen) >= len(self.created) or "an error" in self.seen)
        confirm(self.seen == self.created, "one watch has delivered each of them once and in order")
        self._wait_until_ready()

    def _wait_until_ready(self) -> None:
        until("the API server is ready", lambda: self._request("GET", "/readyz").status == 200, seconds=120)

    def _request(self, method: str, path: str, body: object = None) -> http.client.HTTPResponse:
        # The API server makes its own certificate.
        context = ssl._create_unverified_context()
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=context, timeout=TIMEOUT_SECONDS)
        headers = {"authorization": f"Bearer {self.token}", "content-type": "application/json"}
        connection.request(method, path, json.dumps(body) if body else None, headers)
        return connection.getresponse()

    def _create(self) -> str:
        name = f"test-{len(self.created)}"
        status = self._request("POST", CONFIG_MAPS, {"metadata": {"name": name}}).status
        # A conflict means that an attempt with an unknown outcome had succeeded.
        check(status in (201, 409), f"status {status}")
        self.created.append(name)
        return name

    def _collect(self, watch: http.client.HTTPResponse) -> None:
        with contextlib.suppress(*TRANSIENT_ERRORS):
            for line in watch:
                self.seen.append(json.loads(line)["object"]["metadata"].get("name", "an error"))
