"""The terminal in which a newcomer runs one machine's node."""

import contextlib
import re
import shlex
import subprocess
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from harness.checks import Failure, until
from harness.hosts import Process
from harness.machines import Machine

COLOUR = re.compile(r"\x1b\[[0-9;]*m")


@dataclass(frozen=True)
class Command:
    """A `join` with a token, and an `init` without one."""

    token: str | None = None
    data_dir: str = "skein-data"
    advertise: str | None = None
    server: str | None = None
    # Whether it runs as under systemd, without a terminal.
    is_unit: bool = False

    def arguments(self) -> list[str]:
        arguments = ["skein", *(["join", self.token] if self.token else ["init"]), "--data-dir", self.data_dir]
        for flag, value in (("--advertise", self.advertise), ("--server", self.server)):
            arguments += [flag, value] if value else []
        return arguments


class Shell:
    def __init__(self, machine: Machine) -> None:
        self.machine, self.name = machine, machine.name
        self.command = Command()
        self.process: Process | None = None
        self.history: list[Command] = []

    def start(self, **changes: Any) -> None:
        """Runs the last command again, with `changes`."""
        self.interrupt()
        self.command = replace(self.command, **changes)
        self.history.append(self.command)
        arguments = self.command.arguments()
        if not self.command.is_unit:
            arguments = ["script", "--quiet", "--flush", "--return", "-c", f"exec {shlex.join(arguments)}", "/dev/null"]
        self.process = self.machine.start("node", *arguments, stdin=subprocess.PIPE)

    def interrupt(self) -> None:
        """Presses Ctrl-C until the command ends."""

        def has_ended(process: Process) -> bool:
            with contextlib.suppress(subprocess.TimeoutExpired, BrokenPipeError):
                if self.command.is_unit:
                    process.terminate()
                else:
                    print("\x03", end="", file=process.stdin, flush=True)
                process.wait(5)
            return process.poll() is not None

        if (process := self.process) and process.poll() is None:
            until(f"Ctrl-C ends the command on {self.name}", lambda: has_ended(process))

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def screen(self) -> str:
        """What the last command has printed."""
        text = self.process.output() + self.process.log() if self.process else ""
        return COLOUR.sub("", text).replace("\r", "")

    def error(self) -> str:
        """The error that the last command ended with."""
        found = re.search(r"^skein: (.*)", self.screen(), re.MULTILINE)
        if not found:
            raise Failure(f"the command on {self.name} ended without an error")
        return found[1]

    def path(self, name: str) -> Path:
        return self.machine.home / self.command.data_dir / name

    def ask(self, *arguments: object) -> Any:
        """The JSON of a command in a second terminal."""
        return self.machine.json(*arguments, "--data-dir", self.command.data_dir)

    def mesh(self) -> str | None:
        """The id of the mesh in which this machine's node votes with a quorum."""
        with contextlib.suppress(Failure):
            status = self.ask("status", "--timeout=2s")
            own = [it for it in status["nodes"] if it["name"] == self.name and it["state"] != "DOWN"]
            if self.is_running() and status["has_quorum"] and any(it["role"] in ("leader", "follower") for it in own):
                return str(status["mesh_id"])
        return None
