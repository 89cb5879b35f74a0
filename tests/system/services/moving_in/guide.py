"""What the guide takes for granted, and running its code blocks."""

import re
import shutil
import sys
import sysconfig
from pathlib import Path

from harness.checks import check, check_equal
from harness.hosts import Process
from harness.machines import Bridge, Machine
from harness.manual import code_blocks
from harness.sandbox import Sandbox

HERE = Path(__file__).parent
USERS = ("shop", "postgres", "redis", "www-data")
COMMAND_SECONDS = 300


def provide_users_and_programs(box: Sandbox) -> None:
    """Mounts the programs below /mnt, because they may be installed where only root can reach them."""
    accounts = [(0, "root"), (65534, "nobody"), *enumerate(USERS, 2000)]
    box.replace_file("/etc/passwd", "".join(f"{name}:x:{it}:{it}::/:/bin/sh\n" for it, name in accounts))
    box.replace_file("/etc/group", "".join(f"{name}:x:{it}:\n" for it, name in accounts))
    box.replace_file("/etc/hosts", "127.0.0.1 localhost m1 m2 m3\n")
    box.replace_file("/etc/resolv.conf", "nameserver 127.0.0.1\n")
    initdb, redis = (Path(shutil.which(it)).resolve() for it in ("initdb", "redis-server"))
    box.run("mount", "-t", "tmpfs", "tmpfs", "/mnt")
    python = {"python": sys.base_prefix, "packages": sysconfig.get_path("purelib")}
    for name, source in {**python, "postgres": initdb.parents[1], "redis": redis.parent}.items():
        box.run("mount", "--bind", "--mkdir", source, f"/mnt/{name}")
    box.environment["PATH"] = f"/mnt/postgres/bin:{box.environment['PATH']}:/mnt/redis"


class Computer(Machine):
    """A machine with its own /srv, which outlasts a reboot, and its own /run and /dev/shm, which do not."""

    def __init__(self, bridge: Bridge, number: int, name: str = "") -> None:
        super().__init__(bridge, number, name)
        self.srv = self.home / "srv"
        (self.srv / "crashes").mkdir(parents=True)
        (self.srv / "crashes").chmod(0o777)
        self.units: dict[str, Process] = {}
        self.commands: dict[str, str] = {}
        self._network = self.enter
        self.mount()

    def mount(self) -> None:
        script = f"""mount --bind {self.srv} /srv
            for it in /run /dev/shm /var/lib /var/log; do mount -t tmpfs tmpfs $it; done
            mkdir /var/lib/nginx /var/log/nginx; echo mounted; exec sleep infinity"""
        holder = self.bridge.box.start(f"{self.name}-mounts", "unshare", "--mount", "sh", "-ec", script)
        holder.wait_for("mounted")
        self.enter = (*self._network, f"--mount=/proc/{holder.pid}/ns/mnt", "env", f"--chdir={self.home}")

    def start_unit(self, name: str, command: str = "") -> None:
        """Nothing restarts a unit that exits. Without `command`, it repeats the last one."""
        command = self.commands.setdefault(name, command)
        self.units[name] = self.start(name, "sh", "-c", f"exec {command}")

    def add_release(self, name: str) -> Path:
        release = self.srv / "shop/releases" / name
        shutil.copytree(HERE / "shop", release / "shop")
        (release / "manage.py").write_text("import shop, django.core.management as it\nit.execute_from_command_line()")
        (release / "venv/bin").mkdir(parents=True)
        python = "LD_LIBRARY_PATH=/mnt/python/lib PYTHONPATH=/mnt/packages exec /mnt/python/bin/python3"
        for program, flags in {"python": "", "gunicorn": "-m gunicorn", "celery": "-m celery"}.items():
            (release / "venv/bin" / program).write_text(f'#!/bin/sh\n{python} {flags} "$@"\n')
            (release / "venv/bin" / program).chmod(0o755)
        return release


class Guide:
    """The first line of a block names the machines that run it, or else a file, which is saved on the laptop."""

    def __init__(self, laptop: Computer, machines: list[Computer]) -> None:
        self._computers = [laptop, *machines]
        self._blocks = []
        for block in code_blocks("services/moving-in.md", {}):
            if block.startswith("# on "):
                self._blocks.append(block.replace("\\\n", ""))
            else:
                laptop.write(Path(block.split()[1]).name, block)
        self.unused = set(self._blocks)

    def follow(self, text: str, *, stdin: str = "", fails: bool = False) -> str:
        """Runs the block that contains `text`, and returns its output. Commands that end in `&` become units."""
        blocks = [it for it in self._blocks if text in it]
        check_equal(f"the number of blocks with {text!r}", len(blocks), 1)
        self.unused.discard(blocks[0])
        place, *lines = blocks[0].splitlines()
        script, output = "\n".join(it for it in lines if not it.endswith("&")), ""
        for computer in (it for it in self._computers if it.name in place.split()):
            # Without a terminal, initdb reads the password from standard input.
            shell = ("setsid", "--wait", "bash", "-eo", "pipefail", "-c")
            done = computer.attempt(*shell, f"exec 2>&1\n{script}", stdin=stdin, seconds=COMMAND_SECONDS)
            output += done.stdout
            check(bool(done.returncode) == fails, f"`{script}` exited with {done.returncode}: {output}")
            for command, service in re.findall(r"(?m)^(skein \w+ (\w+) .*)&$", blocks[0]):
                computer.start_unit(service, command)
        print(output, end="", flush=True)
        return output
