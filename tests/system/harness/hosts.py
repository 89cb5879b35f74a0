"""Running commands and background processes."""

import contextlib
import json
import os
import shlex
import signal
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .checks import TIMEOUT_SECONDS, Failure, Fatal, until


class Process(subprocess.Popen[str]):
    """A process group. Its output is appended to `files` with the suffixes .out and .log (standard error)."""

    def __init__(self, command: list[str], files: Path, **options: Any) -> None:
        self.name = files.name
        self._paths = Path(f"{files}.out"), Path(f"{files}.log")
        with self._paths[0].open("a") as stdout, self._paths[1].open("a") as stderr:
            self._offsets = stdout.tell(), stderr.tell()
            super().__init__(command, stdout=stdout, stderr=stderr, text=True, start_new_session=True, **options)

    def output(self) -> str:
        return self._read(0)

    def log(self) -> str:
        return self._read(1)

    def wait_for(self, text: str) -> None:
        """Waits for `text` in either stream."""

        def has_printed() -> bool:
            return text in self.output() or text in self.log()

        until(f"{self.name} prints {text!r}", lambda: self.poll() is not None or has_printed())
        if not has_printed():
            raise Fatal(f"{self.name} exited with {self.returncode} before it printed {text!r}")

    def stop(self, how: signal.Signals = signal.SIGTERM) -> int:
        """Signals the process alone, and returns its exit code."""
        self.send_signal(how)
        return self.wait(TIMEOUT_SECONDS)

    def kill(self) -> None:
        """Kills the whole group, and waits for the process."""
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            self.wait()

    def _read(self, stream: int) -> str:
        return self._paths[stream].read_bytes()[self._offsets[stream] :].decode(errors="replace")


def descendants(pid: int) -> list[int]:
    children = []
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            children += map(int, file.read_text().split())
    return [it for child in children for it in (child, *descendants(child))]


def is_running(pid: int) -> bool:
    """A zombie is not, nor is one of the helpers of `skein run`, which end just after it."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False
    return "(zombie)" not in status and not status.startswith(("Name:\tskein-", "Name:\tnetns-", "Name:\trun-reaper"))


class Host:
    """Runs commands in an empty home directory, with only the given environment."""

    def __init__(self, name: str, home: Path, environment: Mapping[str, str]) -> None:
        self.name, self.home, self.address = name, home, "127.0.0.1"
        self.environment = {**environment, "HOME": str(home)}
        # The prefix of every command.
        self.enter: tuple[str, ...] = ()
        self.processes: list[Process] = []
        home.mkdir(exist_ok=True)

    def start(self, name: str, *command: object, env: Mapping[str, str] | None = None, **options: Any) -> Process:
        """Starts a process that ends with the check. `options` are those of Popen."""
        options = {"stdin": subprocess.DEVNULL, "cwd": self.home, "env": {**self.environment, **(env or {})}, **options}
        process = Process([*self.enter, *map(str, command)], self.home / name, **options)
        self.processes.append(process)
        return process

    def attempt(
        self, *command: object, stdin: str = "", env: Mapping[str, str] | None = None, seconds: float = TIMEOUT_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail."""
        return subprocess.run(
            [*self.enter, *map(str, command)],
            cwd=self.home,
            env={**self.environment, **(env or {})},
            input=stdin,
            capture_output=True,
            errors="replace",
            timeout=seconds,
        )

    def run(self, *command: object, **options: Any) -> str:
        """Runs a command that must succeed, and returns its output. `options` are those of `attempt`."""
        done = self.attempt(*command, **options)
        if done.returncode != 0:
            line, output = shlex.join(map(str, command)), (done.stdout + done.stderr).strip()
            raise Failure(f"`{line}` on {self.name} exited with {done.returncode}: {output}")
        return done.stdout

    def skein(self, *arguments: object, **options: Any) -> str:
        return self.run("skein", *arguments, **options)

    def json(self, *arguments: object, **options: Any) -> Any:
        return json.loads(self.skein(*arguments, "-o", "json", **options))

    def ip(self, arguments: str) -> str:
        return self.run("ip", *arguments.split())

    def write(self, name: str, text: str) -> Path:
        path = self.home / name
        path.write_text(text)
        return path

    def kill_all(self) -> None:
        # Clients end before the servers that they use.
        for process in reversed(self.processes):
            process.kill()
