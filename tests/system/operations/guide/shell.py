"""A shell on a terminal, because commands print other things to a person than to a pipe."""

import contextlib
import os
import pty
import re
import subprocess
import termios
import threading
from collections.abc import Callable

from harness.checks import Failure, Fatal, until
from harness.servers import Server

END = re.compile(r"<exit (\d+)>\n")
ESCAPE = re.compile(r"\x1b\[[\d;?]*[A-Za-z]")


class Shell:
    """Keeps its variables and its directory between commands."""

    def __init__(self, machine: Server) -> None:
        self._keyboard, terminal = pty.openpty()
        termios.tcsetwinsize(terminal, (50, 120))
        os.fchown(terminal, machine.home.stat().st_uid, -1)
        self._received = bytearray()
        environment = {"TERM": "xterm", "NO_COLOR": "1", "LANG": "C.UTF-8", "PAGER": "cat"}
        self._process = machine.start("shell", "bash", stdin=subprocess.PIPE, env=environment)
        # The first terminal that the leader of a session opens becomes its controlling terminal.
        self._send(f"exec 9<>{os.ttyname(terminal)}")
        # As in an interactive shell, Ctrl-C ends the whole command, even a loop.
        self._send("trap 'return 130 2>/dev/null' INT")
        threading.Thread(target=self._receive, daemon=True).start()

    def start(self, command: str) -> None:
        self._received.clear()
        self._send(f'step() {{ {command}\n}}; step <&9 >&9 2>&9 9>&-; echo "<exit $?>" >&9')

    def output(self) -> str:
        """What the screen shows of the latest command, with its errors and the reader's input."""
        lines = END.sub("", self._text()).split("\n")
        return "\n".join(it.rstrip("\r").rpartition("\r")[2] for it in lines)

    def exit_code(self) -> int | None:
        return int(end[1]) if (end := END.search(self._text())) else None

    def type(self, keys: str) -> None:
        os.write(self._keyboard, keys.encode())

    def wait(self, respond: Callable[[], object] = lambda: None) -> int:
        """Calls `respond` for as long as the command runs, and returns the exit code."""
        try:
            until("the command ends", lambda: self.exit_code() is not None or (respond() and False))
        except Failure as error:
            raise Fatal(f"{error}. It has printed\n{self.output()}") from error
        return self.exit_code()

    def _text(self) -> str:
        return ESCAPE.sub("", self._received.decode(errors="replace")).replace("\r\n", "\n")

    def _send(self, line: str) -> None:
        print(line, file=self._process.stdin, flush=True)

    def _receive(self) -> None:
        with contextlib.suppress(OSError):
            while data := os.read(self._keyboard, 65536):
                self._received += data
