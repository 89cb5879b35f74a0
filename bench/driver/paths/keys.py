"""GETs of a Service's keys at `$SKEIN_KEYS_URL`, beside the same GETs on the client port."""

import base64
import contextlib
import json
import math
import pathlib
import shlex
import subprocess
import time
from collections.abc import Iterator, Sequence
from functools import partial

from .. import agents
from ..process import BenchError
from ..run import Run
from ..services import Node, _mesh
from ..table import OURS, Figure, Section
from .meter import Meter, Work, alternate, repeat, request

CLIENT_PORT, AGENT = "client port", "on an agent"
PASSWORD = "a password for the benchmark"
LOGIN = {"authorization": "Basic " + base64.b64encode(f"shop:{PASSWORD}".encode()).decode()}
# Each document's number of keys.
DOCUMENTS = (20, 10_000)


class Shell:
    """Starts the load, so that starting `skein run` is not part of any round."""

    def __init__(self, process: "subprocess.Popen[str]", url: str) -> None:
        self.process, self.url = process, url

    def gets(self, path: str, headers: dict[str, str]) -> Work:
        """Enough GETs for about half a second."""
        count = 1
        while True:
            started = time.monotonic()
            self._get(path, headers, count)
            if (seconds := time.monotonic() - started) > 0.1 and count > 1:
                return partial(self._get, path, headers, math.ceil(count / seconds / 2))
            count *= 4

    def _get(self, path: str, headers: dict[str, str], count: int) -> int:
        flags = shlex.join(f"-H{name}: {value}" for name, value in headers.items())
        assert self.process.stdin and self.process.stdout
        print(f"echo $(h2load --h1 -n{count} {flags} {self.url}/{path} 2>&1)", file=self.process.stdin, flush=True)
        output = self.process.stdout.readline()
        if f" {count} {'3xx' if 'if-none-match' in headers else '2xx'}" not in output:
            raise BenchError(f"GETs of `{path}` failed: {output}")
        return count


def measure(run: Run) -> Section:
    """One client sends one GET after another. On an agent, the CPU time is that of both nodes."""
    folder, figures = run.folder("keys"), []
    run.tools.need("h2load")
    with run.stage() as stage:
        service = {"kind": "Service", "name": "shop", "nodes": "all", "keys": {"prefix": "shop/"}}
        server, agent = _mesh(run, stage, folder, [service])
        _fill(server, folder)
        direct = stage.enter_context(_shell([], f"https://{server.ip}:2379/v1/keys/shop"))
        own, remote = (stage.enter_context(_shell(it.wrapper("shop"), "$SKEIN_KEYS_URL")) for it in (server, agent))
        one, both = Meter(run, server.process), Meter(run, server.process, agent.process)
        member = agents.Node("server", server.ip, server.data, server.process)
        reads: list[tuple[str, str, dict[str, str]]] = [("one key", "20/group-0/key-0", {})]
        for keys in DOCUMENTS:
            with contextlib.closing(member.connect(2379)) as connection:
                headers, body = request(connection, f"/v1/keys/shop/{keys}/")
            name = f"{keys:,} keys, {len(body) / 1000:,.0f} kB"
            reads += [(name, f"{keys}/", {}),
                      (f"{name}, not modified", f"{keys}/", {"if-none-match": headers["etag"]})]
        for name, path, condition in reads:
            run.say(f"keys: {name}")
            figures.append(Figure(name, "µs", alternate({
                CLIENT_PORT: (one, direct.gets(path, LOGIN | condition)),
                AGENT: (both, remote.gets(path, condition)),
                OURS: (one, own.gets(path, condition)),
            })))

        def get_once() -> None:
            with contextlib.closing(member.connect(2379)) as connection:
                request(connection, "/v1/keys/shop/20/group-0/key-0", headers=LOGIN)
        connecting = {CLIENT_PORT: one.micros(repeat(100, get_once))}
        figures.append(Figure("one key on a new TLS connection", "µs", connecting))
    return Section("a Service's keys: a GET", [CLIENT_PORT, AGENT], figures)


def _fill(server: Node, folder: pathlib.Path) -> None:
    (folder / "password").write_text(PASSWORD)
    server.command("user", "add", "shop", "--new-password-file", str(folder / "password"))
    server.command("role", "add", "shop")
    server.command("role", "grant-permission", "shop", "read", "shop/", "--prefix")
    server.command("user", "grant-role", "shop", "shop")
    for keys in DOCUMENTS:
        document = {f"group-{group}": {f"key-{it}": f"{group * 20 + it:032}" for it in range(20)}
                    for group in range(keys // 20)}
        (folder / "document.json").write_text(json.dumps(document))
        server.command("kv", "apply", "-f", str(folder / "document.json"), "--prefix", f"shop/{keys}/")


@contextlib.contextmanager
def _shell(wrapper: Sequence[str], url: str) -> Iterator[Shell]:
    with subprocess.Popen([*wrapper, "sh"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield Shell(process, url)
