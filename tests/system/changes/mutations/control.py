"""The node under test. Changes use the RPC of `skein apply`, because a process for each would take too long."""

import io
import json
import re
import time
from pathlib import Path
from typing import Any

import grpc
from harness.addresses import is_refused
from harness.checks import TIMEOUT_SECONDS, Failure, check, until
from harness.nodes import DEFAULT_PORTS, LoopbackNode
from harness.sandbox import Sandbox
from mocks import CALLER_PORT, substitute
from schema import Tree

STAGING_ALL_NOW = 2


class Invalid(Failure):
    """The server refused the config."""


class Control:
    def __init__(self, box: Sandbox, variables: Tree) -> None:
        self._variables = variables
        self._stored: dict[tuple[str, ...], str] = {}
        # The combinations of an impact's sections whose text has been checked.
        self.printed: set[tuple[str, ...]] = set()
        flags = ("--workers=1", "--label=tier=edge", f"--files-root={box.home}/www")
        flags += (f"--dns-servers={variables['udp']}", "--heartbeat-interval=300ms", "--election-timeout=2s")
        self._node = LoopbackNode(box, "n1", "127.0.0.1", *flags, ports=DEFAULT_PORTS)
        # A thousand commits would mostly wait for the disk.
        self._node.data_dir.mkdir()
        box.run("mount", "-t", "tmpfs", "-o", "mode=700", "tmpfs", self._node.data_dir)
        box.cleanup.callback(box.attempt, "umount", "--lazy", self._node.data_dir)
        self._node.start("init").wait_until_ready()
        self._node.apply("kind: Service\nname: web", "--wait=60s")
        self._log, self._log_tail = box.cleanup.enter_context((box.home / "n1.log").open("rb")), b""
        for module in ("module", "module_2"):
            self._node.skein("plugin", "add", "upload", box.home / f"{module}.wasm", "--timeout=60s")
        relay = ("socat", f"TCP-LISTEN:{CALLER_PORT},bind=127.0.0.1,fork,nodelay", "TCP:127.77.0.1:949,nodelay")
        box.start("caller", "skein", "run", "web", "--", *relay)
        until("the caller listens", lambda: not is_refused("127.0.0.1", CALLER_PORT))
        files = self._node.json("env")
        pems = (Path(files[f"ETCDCTL_{it}"]).read_bytes() for it in ("CACERT", "KEY", "CERT"))
        tls = grpc.ssl_channel_credentials(*pems)
        channel = box.cleanup.enter_context(grpc.secure_channel(self._node.address("client"), tls))
        self._submit = channel.unary_unary("/skein.change.v1.Proposals/Submit")
        self._commit = channel.unary_unary("/skein.change.v1.Changes/Apply")

    def clear(self) -> None:
        """Removes the site and its traffic sample."""
        self.apply([{"kind": "Defaults", "traffic_sample": False}])

    def apply(self, config: list[Tree]) -> None:
        """Returns when the proxy serves the config."""
        response = _send(self._commit, self._request(config) + _field(4, STAGING_ALL_NOW))
        self._stored = self._documents(config)
        revision, deadline = _decode(response[1])[1], time.monotonic() + TIMEOUT_SECONDS
        while self._active_revision() < revision:
            check(time.monotonic() < deadline, f"the node does not apply revision {revision}")
            time.sleep(0.005)

    def dry_run(self, config: list[Tree]) -> Tree | None:
        """The impact, or None if the config is the stored one."""
        request = _field(1, self._request(config) + _field(3, _field(3, True)))
        deadline = time.monotonic() + TIMEOUT_SECONDS
        # On a loaded machine, the node may be behind or respond too late.
        while (impact := json.loads(_send(self._submit, request).get(3, "null"))) and not impact["nodes"]:
            check(time.monotonic() < deadline, f"the node does not replay: {impact}")
            time.sleep(0.1)
        check(not impact or impact["total"], f"the node has replayed nothing: {impact}")
        return impact

    def dry_run_text(self, resource: Tree) -> str:
        return self._node.apply(*self._documents([resource]).values(), "--dry-run", "--take-over")

    def _active_revision(self) -> int:
        """The log costs the node less than a polled page would."""
        self._log_tail += self._log.read()
        last = [*re.finditer(rb"config applied revision=(\d+) ", self._log_tail)][-1]
        self._log_tail = self._log_tail[last.start() :]
        return int(last[1])

    def _documents(self, config: list[Tree]) -> dict[tuple[str, ...], str]:
        documents = {}
        for resource in substitute(config, self._variables):
            if resource["kind"] == "Defaults":
                # No mutation may select the default directory, which is a public CA.
                resource.setdefault("acme", {}).setdefault("directory", self._variables["sink_url"])
            key = tuple(resource.get(it, "default") for it in ("kind", "namespace", "name"))
            if key in documents:
                raise Invalid(f"two resources are {key}")
            documents[key] = json.dumps({"schema": 1} | resource)
        return documents

    def _request(self, config: list[Tree]) -> bytes:
        """An ApplyRequest of change.proto, with `documents`, `deletes` and `take_over`.

        It omits unchanged resources, because a dry run reports every Secret with plain values as changed.
        """
        documents, fields = self._documents(config), []
        for _, text in sorted(documents.items() - self._stored.items()):
            fields.append(_field(1, _field(1, b"-") + _field(2, text.encode())))
        for key in sorted(self._stored.keys() - documents.keys()):
            fields.append(_field(2, b"".join(_field(number, it.encode()) for number, it in enumerate(key, 1))))
        return b"".join(fields) + _field(8, True)


def _send(method: grpc.UnaryUnaryMultiCallable, request: bytes) -> dict[int, Any]:
    try:
        return _decode(method(request, timeout=TIMEOUT_SECONDS))
    except grpc.RpcError as error:
        raise (Invalid if error.code() == grpc.StatusCode.INVALID_ARGUMENT else Failure)(error.details()) from error


def _field(number: int, value: int | bytes) -> bytes:
    if isinstance(value, int):
        return _varint(number << 3) + _varint(value)
    return _varint(number << 3 | 2) + _varint(len(value)) + value


def _varint(value: int) -> bytes:
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + _varint(value >> 7)


def _decode(message: bytes) -> dict[int, Any]:
    """The last value of each field. These messages have only varints and length-delimited fields."""
    stream, fields = io.BytesIO(message), {}

    def varint() -> int:
        byte = stream.read(1)[0]
        return byte if byte < 128 else byte & 127 | varint() << 7

    while stream.tell() < len(message):
        tag, value = varint(), varint()
        fields[tag >> 3] = stream.read(value) if tag & 7 == 2 else value
    return fields
