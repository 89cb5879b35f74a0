"""Following a page of the manual."""

import os
import pty
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from .checks import check, check_equal, until
from .hosts import Host, Process
from .nodes import Node
from .paths import ROOT
from .terminal import Step, Terminal

# A prompt, a command with its here-document, and the output up to the next prompt.
PROMPTED = re.compile(r"(\w+)\$ (.*<<EOF\n(?:.*\n)*?EOF\n|.*\n)((?:(?!\w+\$ ).*\n)*)")
STARTS_NODE = re.compile(r"(sudo )?skein (init|join)\b")
TOKEN = re.compile(r"skein1_[\w-]+(?=\s)")
EXAMPLE_TOKEN = "skein1_…"


def code_blocks(page: str, replacements: Mapping[str, object]) -> list[str]:
    """The fenced blocks of a page below docs/, with its example addresses and paths replaced."""
    text = (ROOT / "docs" / page).read_text()
    for example, actual in replacements.items():
        check(example in text, f"{page} does not contain {example}")
        text = text.replace(example, str(actual))
    return [block.partition("\n")[2] for block in text.split("```")[1::2]]


class Command(NamedTuple):
    machine: str
    step: Step


def prompted(block: str) -> list[Command]:
    """The commands of a block whose prompts name machines, as in `m1$ skein init`."""
    found = list(PROMPTED.finditer(block))
    check_equal("the commands and their output", "".join(it[0] for it in found), block)
    return [Command(it[1], Step(it[2], it[3] or None)) for it in found]


class Reader:
    """Has a shell on each machine, and a further one for its node. Pastes the latest token where it is needed."""

    def __init__(self, machines: Iterable[Host]) -> None:
        self.shells = {machine.name: Terminal(machine) for machine in machines}
        self.nodes: dict[str, Process] = {}
        self.token = ""

    def follow(self, commands: Iterable[Command]) -> None:
        """Runs each command once, and waits only for a node that it starts."""
        for machine, step in commands:
            shell, typed = self.shells[machine], step.commands.replace(EXAMPLE_TOKEN, self.token)
            if STARTS_NODE.match(typed):
                self._start_node(shell.host, typed)
                continue
            start = len(shell.shell.output())
            shell.run_once(Step(typed, step.output))
            if token := TOKEN.search(shell.shell.output(), start):
                self.token = token[0]

    def stop_nodes(self) -> None:
        """Presses Ctrl-C in each node's shell."""
        while self.nodes:
            name, process = self.nodes.popitem()
            check_equal(f"the exit code of {name} after Ctrl-C", process.stop(signal.SIGINT), 0)

    def _start_node(self, host: Host, command: str) -> None:
        asks = "skein join" in command and "skein1_" not in command and "--token-file" not in command
        keyboard, terminal = pty.openpty() if asks else (None, subprocess.DEVNULL)
        process = self.nodes[host.name] = host.start("node", "bash", "-c", f"exec {command}", stdin=terminal)
        if keyboard is not None:
            until(f"{host.name} asks for the token", lambda: "Enter the token" in process.log())
            os.write(keyboard, f"{self.token}\n".encode())
        until(f"{host.name} is ready", lambda: process.poll() is not None or Node(host).is_ready())
        check(process.poll() is None, f"{command} on {host.name} exited with {process.returncode}")
        if token := TOKEN.search(process.output()):
            self.token = token[0]


def follow_pages(pages: Sequence[str], follow: Callable[[str], None], at_once: int) -> None:
    """Follows the page in the program's argument. Without one, runs the program again for each page."""
    if len(sys.argv) > 1:
        follow(sys.argv[1])
        return
    with ThreadPoolExecutor(at_once) as pool:
        codes = pool.map(lambda page: subprocess.call([sys.executable, sys.argv[0], page]), pages)
    if failed := [page for page, code in zip(pages, codes, strict=True) if code != 0]:
        sys.exit(f"FAILED: {', '.join(failed)}")
