"""Starts the upstream and the proxies with the configs of `proxies`. Unlike `Lineup`, needs no `bench` binary."""

import contextlib
import dataclasses
import pathlib
import socket
import tempfile
from collections.abc import Sequence

from .. import members, proxies
from ..process import BenchError, Process, Stage, free_port, wait_for
from ..tools import Tools

# Long enough for valgrind on a busy machine.
START_SECONDS = 180


@dataclasses.dataclass
class Proxy:
    process: Process
    port: int
    # The name of the worker thread, unless it is the main thread.
    worker: str = ""

    def threads(self) -> list[pathlib.Path]:
        return list(pathlib.Path(f"/proc/{self.process.pid}/task").iterdir())

    def worker_micros(self) -> float:
        """The worker's CPU time. The ticks of `stat` would be too coarse for a short round."""
        for thread in self.threads():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                is_main = thread.name == str(self.process.pid)
                if (thread / "comm").read_text().strip() == self.worker or (is_main and not self.worker):
                    return int((thread / "schedstat").read_text().split()[0]) / 1000
        raise BenchError(f"/proc has no schedstat for the worker of {self.process.name}")


class Servers(Stage):
    """The servers of one job, which stop when the `with` block ends."""

    def __init__(self, parent: pathlib.Path, job: proxies.Job) -> None:
        super().__init__()
        self.tools, self.job = Tools(None, None), job
        self.folder = pathlib.Path(tempfile.mkdtemp(dir=parent))
        self.upstream_port: int = free_port()
        if job.tls:
            proxies._certificate(self.folder)

    def upstream(self, response: str) -> None:
        listen = f"{self.upstream_port}{' http2' if self.job.has_h2_upstream else ''}"
        config = proxies.UPSTREAM.format(folder=self.folder, port=listen, content=response)
        self._nginx("upstream", config, self.upstream_port)

    def nginx(self) -> Proxy:
        port = free_port()
        return Proxy(self._nginx("nginx", proxies.nginx(self.job, self.folder, port, self.upstream_port), port), port)

    def haproxy(self) -> Proxy:
        port, path = free_port(), self.folder / "haproxy.cfg"
        splice = "  option splice-request\n  option splice-response\n" if self.job.tcp else ""
        path.write_text(proxies.haproxy(self.job, self.folder, port, self.upstream_port) + splice)
        # The config's own connection limit would leave no file descriptors for pipes.
        return Proxy(self._serve("HAProxy", [self.tools.need("HAProxy"), "-db", "-n", 1500, "-f", path], port), port)

    def node(
        self, binary: pathlib.Path, wrapper: Sequence[str], flags: Sequence[str] = ()
    ) -> tuple[members.Skein, Process]:
        """A single server that accepts writes."""
        folder = tempfile.mkdtemp(dir=self.folder)
        node = members.Skein(self, Tools(binary, None), folder, count=1, start=False, flags=flags)
        process = self.start("Skein", [*wrapper, *node.command(0)], node.folder / "node.log")
        _wait_until_listening(process, int(node.clients[0].rpartition(":")[2]))
        wait_for("Skein's store is ready", lambda: _is_ready(node), START_SECONDS, 0.5)
        return node, process

    def skein(self, binary: pathlib.Path, wrapper: Sequence[str] = (), has_websockets: bool = False) -> Proxy:
        node, process = self.node(binary, wrapper)
        port = free_port()
        config = proxies.skein(self.job, self.folder, port, self.upstream_port)
        node.apply(config.replace("to: c0", "to: c0, upgrades: [websocket]") if has_websockets else config)
        _wait_until_listening(process, port)
        return Proxy(process, port, "worker-0")

    def _nginx(self, name: str, config: str, port: int) -> Process:
        path = self.folder / f"{name}.conf"
        path.write_text(f"master_process off; {config}")
        return self._serve(name, [self.tools.need("nginx"), "-e", "stderr", "-p", self.folder, "-c", path], port)

    def _serve(self, name: str, command: Sequence[object], port: int) -> Process:
        process: Process = self.start(name, command, self.folder / f"{name}.log")
        _wait_until_listening(process, port)
        return process


def _is_ready(node: members.Skein) -> bool:
    try:
        node.ask("put", "ready", "yes", "--endpoints", node.clients[0])
    except BenchError:
        return False
    return True


def _wait_until_listening(process: Process, port: int) -> None:
    def accepts() -> bool:
        process.check()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_for(f"{process.name} listens on port {port}", accepts, START_SECONDS)
