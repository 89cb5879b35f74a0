"""A newcomer who sets up three servers, and does what each error advises.

A remedy is followed only if it addresses the true cause, which the newcomer's mistake decides. An error without such a
remedy fails the check, and so does one that comes back after its remedy.
"""

import re
import shlex
from collections.abc import Callable

from harness.checks import Failure, check, until
from shell import Shell

ATTEMPTS_MAX = 6
SETTLE_SECONDS = 60


class Newcomer:
    def __init__(self, shells: list[Shell]) -> None:
        self.shells, self.first = shells, shells[0]
        # As the first server printed them last.
        self.token, self.printed_address = "", ""
        self.followed: list[str] = []

    def found(self) -> None:
        """Reads the token of the `init` that runs on the first machine."""
        first = self.first
        printed = until("init prints a token", lambda: re.search(r"skein join (\S+)(.*)\n", first.screen()), 30)
        self.token = printed[1]
        until("the first server runs", first.mesh, SETTLE_SECONDS)
        self.printed_address = first.ask("status")["nodes"][0]["addresses"]["gossip"].rpartition(":")[0]

    def join(self, shell: Shell) -> None:
        """Gets the `join` that runs in `shell` into the first server's mesh."""
        errors: list[str] = []
        for _ in range(ATTEMPTS_MAX):
            error = until(f"{shell.name} joins or reports an error", lambda: self._outcome(shell), SETTLE_SECONDS)
            if error == "joined":
                return
            check(error not in errors[-1:], f"the remedy did not help on {shell.name}: {error}")
            errors.append(error)
            self._follow(shell, error)
        raise Failure(f"{shell.name} has not joined after {errors}")

    def _outcome(self, shell: Shell) -> str | None:
        if not shell.is_running():
            return shell.error()
        warning = re.search(r"WARN \S+ (.*--advertise.*)", shell.screen())
        if warning and shell.command.advertise not in (None, shell.machine.address):
            return warning[1]
        if (mesh := shell.mesh()) is None:
            return None
        if self.first.is_running() and mesh == self.first.ask("status")["mesh_id"]:
            return "joined"
        if shell.command.token != self.token:
            check(f"mesh {mesh}" in shell.screen(), f"{shell.name} does not report that it is in another mesh")
            return f"it reports the mesh {mesh}"
        check(shell.command.is_unit, f"{shell.name} runs another mesh than that of its token")
        doctor = shell.machine.attempt("skein", "doctor", "--data-dir", shell.command.data_dir).stdout
        is_reported = "token" in doctor and "token" in shell.screen()
        check(is_reported, f"{shell.name} runs another mesh without a warning and a problem")
        return doctor

    def _follow(self, shell: Shell, error: str) -> None:
        check("empty" not in error, f"a remedy empties a directory: {error}")
        remedies: list[Callable[[Shell, str], bool]] = [
            self._move_aside,
            self._use_the_right_token,
            self._restart_first_server,
            self._start_stopped_server,
            self._correct_own_address,
            self._remove_member,
        ]
        for remedy in remedies:
            if remedy(shell, error):
                self.followed.append(remedy.__name__.strip("_").replace("_", " "))
                return
        raise Failure(f"no remedy addresses the true cause on {shell.name}: {error}")

    def _move_aside(self, shell: Shell, error: str) -> bool:
        if not (command := re.search(r"`(mv [^`]+)`", error)):
            return False
        shell.interrupt()
        shell.machine.run(*shlex.split(command[1]))
        check(not shell.path("").exists(), f"`{command[1]}` did not move the data directory")
        shell.start()
        return True

    def _use_the_right_token(self, shell: Shell, error: str) -> bool:
        if shell.command.token == self.token or not re.search(r"\btoken\b|it reports the mesh", error):
            return False
        shell.start(token=self.token)
        return True

    def _restart_first_server(self, shell: Shell, error: str) -> bool:
        address = self.first.machine.address
        is_advised = self.printed_address in error and re.search("restart the server.*--advertise", error)
        if self.printed_address == address or not is_advised:
            return False
        until(f"init prints its address {address}", lambda: address in self.first.screen(), 30)
        self.first.start(advertise=address)
        self.found()
        shell.start(token=self.token, server=None)
        return True

    def _start_stopped_server(self, shell: Shell, error: str) -> bool:
        is_advised = re.search(":2379.*(start the server|a server that runs|the machine is on)", error)
        if is_advised and not self.first.is_running():
            self.first.start()
            shell.start()
            return True
        down = re.search(r"no quorum: (.*?) (is|are) down; start", error)
        stopped = [it for it in self.shells if down and it.name in down[1].split() and not it.is_running()]
        for other in stopped:
            # The directory with which it joined.
            joined = max(other.machine.home.glob("*/mesh"), key=lambda it: it.stat().st_mtime)
            other.start(data_dir=joined.parent.name)
            if other is not shell:
                self.join(other)
        if stopped and shell not in stopped:
            shell.start()
        return bool(stopped)

    def _correct_own_address(self, shell: Shell, error: str) -> bool:
        own = shell.machine.address
        if shell.command.advertise in (None, own) or "--advertise" not in error or own not in error:
            return False
        shell.start(advertise=own)
        return True

    def _remove_member(self, shell: Shell, error: str) -> bool:
        if f"`skein member remove {shell.name}`" not in error:
            return False
        self.first.ask("member", "remove", shell.name)
        shell.start()
        return True
