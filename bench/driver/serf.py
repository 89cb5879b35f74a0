"""Idle Serf agents with their defaults, for comparison with Skein's."""

import pathlib
import shutil
import subprocess

from .process import Process, Stage, wait_for

NAME = "Serf"


def is_installed() -> bool:
    return shutil.which("serf") is not None


def start(stage: Stage, folder: pathlib.Path, count: int) -> list[Process]:
    """Starts a pool of this size, and waits until it has formed."""
    agents = []
    for number in range(count):
        ip = f"127.2.{number // 250}.{number % 250 + 1}"
        command = ["serf", "agent", f"-node=n{number}", f"-bind={ip}", f"-rpc-addr={ip}:7373"]
        command += ["-retry-join=127.2.0.1", "-retry-interval=1s"]
        agents.append(stage.start(f"serf {number}", command, folder / f"serf-{number}.log"))

    def has_formed() -> bool:
        command = ["serf", "members", "-rpc-addr=127.2.0.1:7373", "-status=alive"]
        return len(subprocess.run(command, capture_output=True, text=True).stdout.splitlines()) == count
    wait_for("the Serf pool has formed", has_formed, seconds=120, rest=1)
    return agents
