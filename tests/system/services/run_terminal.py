#!/usr/bin/env python3
# tier: ci
# area: services
# summary: `skein run` under a shell's job control
# needs: root ip nft unshare
"""Checks job control through `skein run` in an interactive bash.

A stand-in for the node accepts every session, and lets a drain finish when the test has seen it start.
"""

import json
import os
import pty
import queue
import select
import signal
import socket
import sys
import threading
import time
from pathlib import Path

from harness.checks import TIMEOUT_SECONDS, Failure, passed, until
from harness.sandbox import sandbox

CTRL_C, CTRL_Z = "\x03", "\x1a"
# Reports signals, and reads a line from the terminal if it has an argument.
COMMAND = """
import os, signal, sys, time
signal.signal(signal.SIGINT, lambda *_: (os.write(1, b"<interrupted>"), os._exit(9)))
signal.signal(signal.SIGCONT, lambda *_: os.write(1, b"<continued>"))
# Python misses a signal that arrives just before a blocking call, until another one interrupts that call.
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
with open(os.path.expanduser("~/pid"), "w") as file:
    file.write(str(os.getpid()))
os.write(1, b"<started>")
while sys.argv[1:]:
    os.write(1, f"<read {input()}>".encode())
time.sleep(60)
"""


class FakeNode:
    def __init__(self, path: str) -> None:
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(path)
        self.listener.listen()
        self.draining: queue.Queue[socket.socket] = queue.Queue()
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self) -> None:
        while True:
            session, _ = self.listener.accept()
            for line in session.makefile():
                message = json.loads(line)
                match message["type"]:
                    case "open" if "workload" not in message:
                        session.sendall(b'{"type":"accepted","proxy":"127.0.0.1:1"}\n')
                    case "open":
                        session.sendall(b'{"type":"attached","egress":null,"short_names":[]}\n')
                    case "drain":
                        self.draining.put(session)
                    case "close":
                        session.shutdown(socket.SHUT_RDWR)


class Shell:
    def __init__(self, environment: dict[str, str]) -> None:
        self.pid, self.terminal = pty.fork()
        if self.pid == 0:
            for inherited in signal.SIGINT, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU:
                signal.signal(inherited, signal.SIG_DFL)
            os.execvpe("bash", ["bash", "--norc", "--noprofile", "--noediting", "-ib"], environment)
        self.unread = ""
        self.pid_file = Path(environment["HOME"], "pid")
        self.expect("<prompt")

    def expect(self, text: str) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while text not in self.unread:
            if not select.select([self.terminal], [], [], max(0, deadline - time.monotonic()))[0]:
                raise Failure(f"expected {text!r} in {self.unread!r}")
            self.unread += os.read(self.terminal, 4096).decode()
        self.unread = self.unread.split(text, 1)[1]

    def type(self, keys: str, *expected: str) -> None:
        os.write(self.terminal, keys.encode())
        for text in expected:
            self.expect(text)

    def suspend(self) -> None:
        """Waits until the command itself has stopped. Before that, it could read what is typed for the shell."""
        self.type(CTRL_Z, "Stopped", "<prompt")
        status = Path("/proc", self.pid_file.read_text(), "status")
        until("the command stops", lambda: "T (stopped)" in status.read_text())


def check_job_control(shell: Shell, node: FakeNode) -> None:
    for flags in "", "--port 1", "--isolate", "--isolate --port 1":
        run = f'skein run api {flags} -- "$PYTHON" -c "$COMMAND"'
        shell.type(f"{run}\n", "<started>")
        shell.suspend()
        shell.type("fg\n", "<continued>")
        shell.type(CTRL_C)
        if "--port" in flags:
            session = node.draining.get(timeout=TIMEOUT_SECONDS)
            shell.expect("draining")
            assert "<interrupted>" not in shell.unread
            session.sendall(b'{"type":"drained"}\n')
        shell.expect("<interrupted>")
        shell.expect("<prompt 9>")

        shell.type(f"{run} read &\n", "Stopped")
        shell.type("fg\n", "<continued>")
        shell.type("one\n", "<read one>")
        shell.suspend()
        shell.type("fg\n", "<continued>")
        shell.type("two\n", "<read two>")
        shell.type(CTRL_C, "<interrupted>", "<prompt 9>")
        passed(f"skein run api {flags}")


def main() -> None:
    with sandbox(isolated=True) as box:
        path = str(box.home / "socket")
        variables = {"SKEIN_SERVICE_SOCKET": path, "PYTHON": sys.executable, "COMMAND": COMMAND}
        shell = Shell({**box.environment, **variables, "HISTFILE": "", "PS1": "<prompt $?>"})
        box.cleanup.callback(os.waitpid, shell.pid, 0)
        box.cleanup.callback(os.kill, shell.pid, signal.SIGHUP)
        check_job_control(shell, FakeNode(path))


if __name__ == "__main__":
    main()
