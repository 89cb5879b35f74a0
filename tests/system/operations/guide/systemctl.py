#!/usr/bin/python3 -IS
# part-of: guide
"""Stands in for systemctl, journalctl and reboot on a machine, under those names, and runs the real unit files.

Each active service has a supervisor process, which restarts it and keeps its descriptors. A directive that is neither
implemented nor in IGNORED is an error. Sandboxing is ignored, because systemd.py tests it under the real systemd.
Time does not pass for a timer: it fires at its start if it counts from the boot, and at `systemctl fire-timers`.
"""

import contextlib
import fcntl
import grp
import json
import os
import pwd
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

DIRECTORIES = [Path("/etc/systemd/system"), Path("/usr/lib/systemd/system")]
STATE = Path("/run/systemd/stand-in")
JOURNAL = Path("/var/log/journal")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
MANAGED = {"State": "/var/lib", "Logs": "/var/log", "Runtime": "/run", "Cache": "/var/cache"}
CAPABILITY_FLAGS = {"AmbientCapabilities": ["inh-caps", "ambient-caps"], "CapabilityBoundingSet": ["bounding-set"]}
IMPLEMENTED = re.compile(
    r"Type|User|Group|Environment(File)?|Exec(Start(Pre|Post)?|Stop(Post)?)|WorkingDirectory|UMask|AmbientCapabilities"
    r"|CapabilityBoundingSet|NoNewPrivileges|(State|Logs|Runtime|Cache)Directory(Mode)?|RemainAfterExit|KillMode|Unit"
    r"|Restart(Sec|PreventExitStatus)?|TimeoutStopSec|Wants|Requires|PartOf|WantedBy|FileDescriptorStoreMax"
)
IGNORED = re.compile(
    r"Description|Documentation|After|Before|(Protect|Private|Restrict|SystemCall|Limit|StartLimit|On)\w+|RemoveIPC"
    r"|ReadWritePaths|LockPersonality|MemoryDenyWriteExecute|WatchdogSec|TimeoutStartSec|NotifyAccess|Persistent"
    r"|RandomizedDelaySec|AccuracySec|Standard(Output|Error)|SyslogLevel|LogLevelMax"
)
# Above the range that a process receives its descriptors in.
FIRST_STORED = 200


class Unit:
    """A unit's files as they were when it was first used, or at the last daemon-reload."""

    def __init__(self, name: str) -> None:
        self.name = name if name.endswith((".service", ".timer")) else f"{name}.service"
        self.state_file, loaded = STATE / f"{self.name}.json", STATE / f"{self.name}.loaded"
        self.instance = self.name.rpartition(".")[0].partition("@")[2]
        names = dict.fromkeys([re.sub(r"@.*\.", "@.", self.name), self.name])
        self.path = next((it / name for it in DIRECTORIES for name in names if (it / name).exists()), None)
        drop_ins = [file for it in DIRECTORIES for name in names for file in sorted(it.glob(f"{name}.d/*.conf"))]
        if loaded.exists():
            text = loaded.read_text()
        else:
            text = "\n".join(it.read_text() for it in (self.path, *drop_ins)) if self.path else ""
            if text and os.geteuid() == 0:
                loaded.write_text(text)
        self.exists = bool(text)
        self.values: dict[str, list[str]] = {}
        specifiers = {"i": self.instance, "H": socket.gethostname(), "n": self.name, "S": "/var/lib", "%": "%"}
        for key, value in re.findall(r"(?m)^(\w+)=(.*)", text.replace("\\\n", " ")):
            value = re.sub("%(.)", lambda it: specifiers[it[1]], value)
            self.values[key] = [*self.all(key), value] if value else []

    def all(self, key: str) -> list[str]:
        return self.values.get(key, [])

    def words(self, key: str) -> list[str]:
        return [word for it in self.all(key) for word in shlex.split(it)]

    def get(self, key: str, default: str = "") -> str:
        return (self.all(key) or [default])[-1]

    def seconds(self, key: str, default: str) -> float:
        number, unit = re.fullmatch(r"(\d+)(ms|s|min|)", self.get(key, default)).groups()
        return int(number) * {"ms": 0.001, "min": 60}.get(unit, 1)

    def state(self) -> dict:
        return json.loads(self.state_file.read_text()) if self.state_file.exists() else {"active": "inactive"}

    def record(self, active: str, **fields: object) -> None:
        draft = self.state_file.with_suffix(".draft")
        draft.write_text(json.dumps({"active": active, **fields}))
        draft.chmod(0o644)
        draft.rename(self.state_file)

    def is_running(self) -> bool:
        return self.state()["active"] not in ("inactive", "failed")

    def links(self) -> list[Path]:
        return [DIRECTORIES[0] / f"{it}.wants" / self.name for it in self.words("WantedBy")]

    def dependants(self) -> list["Unit"]:
        return [it for it in running() if self.name in it.words("Requires") + it.words("PartOf")]

    def triggered(self) -> "Unit":
        return Unit(self.get("Unit", self.name.removesuffix(".timer")))


class Supervisor:
    """Runs one service. SIGTERM stops it, and SIGHUP restarts it."""

    def __init__(self, unit: Unit) -> None:
        self.unit, self.request, self.starts = unit, 0, 0
        self.stored: list[tuple[str, int]] = []
        self.journal = (JOURNAL / f"{unit.name}.log").open("a")
        self.address = STATE / f"{unit.name}.notify"
        self.address.unlink(missing_ok=True)
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(str(self.address))
        self.address.chmod(0o666)
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda number, _: setattr(self, "request", number))

    def run(self) -> str:
        """Returns the unit's final state."""
        while True:
            self.request, self.unit = 0, Unit(self.unit.name)
            self.report("activating")
            code = self.run_once()
            self.run_all("ExecStopPost")
            restarts = self.unit.get("Restart") == "always" or (self.unit.get("Restart") == "on-failure" and code != 0)
            if not self.request:
                if not restarts or str(code) in self.unit.words("RestartPreventExitStatus"):
                    return "failed" if code else "inactive"
                self.report("activating", failed=True)
                self.listen(lambda: self.request, self.unit.seconds("RestartSec", "100ms"))
            if self.request == signal.SIGTERM:
                return "inactive"

    def run_once(self) -> int:
        unit = self.unit
        if code := self.run_all("ExecStartPre"):
            return code
        if unit.get("Type") == "oneshot":
            code = self.run_all("ExecStart") or self.run_all("ExecStartPost")
            if code == 0 and unit.get("RemainAfterExit") in ("yes", "true"):
                self.report("active", started=True)
                self.listen(lambda: self.request)
                self.run_all("ExecStop")
            return code
        self.is_ready = unit.get("Type") != "notify"
        process = self.spawn(unit.get("ExecStart"), is_main=True)
        self.listen(lambda: self.is_ready or self.request or process.poll() is not None)
        if self.is_ready:
            self.run_all("ExecStartPost")
            self.report("active", started=True, main=process.pid)
        self.listen(lambda: self.request or process.poll() is not None)
        if process.poll() is None:
            self.run_all("ExecStop")
            with contextlib.suppress(ProcessLookupError):
                (os.kill if unit.get("KillMode") in ("mixed", "process") else os.killpg)(process.pid, signal.SIGTERM)
            self.listen(lambda: process.poll() is not None, unit.seconds("TimeoutStopSec", "90s"))
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        return process.wait()

    def run_all(self, key: str) -> int:
        for line in self.unit.all(key):
            if (code := self.spawn(line).wait()) and not line.startswith("-"):
                return code
        return 0

    def report(self, active: str, started: bool = False, failed: bool = False, main: int = 0) -> None:
        self.starts += started or failed
        self.unit.record(active, supervisor=os.getpid(), starts=self.starts, main=main)

    def listen(self, is_done, seconds: float = float("inf")) -> None:
        """Receives the service's notifications: see sd_notify(3)."""
        deadline = time.monotonic() + seconds
        while not is_done() and time.monotonic() < deadline:
            if not select.select([self.socket], [], [], 0.1)[0]:
                continue
            text, descriptors, _, _ = socket.recv_fds(self.socket, 4096, 253)
            fields = dict(line.partition("=")[::2] for line in text.decode().splitlines())
            for descriptor in descriptors:
                self.stored.append((fields["FDNAME"], fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, FIRST_STORED)))
                os.close(descriptor)
            if "FDSTOREREMOVE" in fields:
                for entry in [it for it in self.stored if it[0] == fields["FDNAME"]]:
                    os.close(entry[1])
                    self.stored.remove(entry)
            self.is_ready |= "READY" in fields

    def environment(self, user: pwd.struct_passwd, group: int) -> dict[str, str]:
        """Also creates the directories that systemd manages."""
        unit, stream = self.unit, os.fstat(self.journal.fileno())
        variables = {"PATH": PATH, "JOURNAL_STREAM": f"{stream.st_dev}:{stream.st_ino}"}
        variables["INVOCATION_ID"] = os.urandom(16).hex()
        if unit.get("User"):
            variables |= {"HOME": user.pw_dir, "USER": user.pw_name, "LOGNAME": user.pw_name}
        if unit.get("Type") == "notify":
            variables["NOTIFY_SOCKET"] = str(self.address)
        for kind, parent in MANAGED.items():
            for name in unit.words(f"{kind}Directory"):
                path = variables[f"{kind.upper()}_DIRECTORY"] = f"{parent}/{name}"
                os.makedirs(path, exist_ok=True)
                os.chmod(path, int(unit.get(f"{kind}DirectoryMode", "755"), 8))
                if os.stat(path).st_uid != user.pw_uid:
                    subprocess.run(["chown", "-R", f"{user.pw_uid}:{group}", path], check=True)
        variables |= dict(it.split("=", 1) for it in unit.words("Environment"))
        for file in unit.all("EnvironmentFile"):
            if not file.startswith("-") or os.path.exists(file[1:]):
                lines = re.findall(r"(?m)^(\w+)=(.*)", Path(file.lstrip("-")).read_text())
                variables |= {name: value.strip().strip("\"'") for name, value in lines}
        return variables

    def spawn(self, line: str, is_main: bool = False) -> subprocess.Popen:
        unit, (prefix, line) = self.unit, re.fullmatch(r"([-+]*)(.*)", line).groups()
        user = pwd.getpwnam(unit.get("User", "root"))
        group = grp.getgrnam(unit.get("Group")).gr_gid if unit.get("Group") else user.pw_gid
        variables, command = self.environment(user, group), []
        for word in shlex.split(line):
            if re.fullmatch(r"\$\w+", word):
                command += variables.get(word[1:], "").split()
            else:
                command.append(re.sub(r"\$\$|\$\{(\w+)}", lambda it: variables.get(it[1], "") if it[1] else "$", word))
        if "+" not in prefix:
            options = [f"--reuid={user.pw_uid}", f"--regid={group}", "--init-groups"]
            for key, flags in CAPABILITY_FLAGS.items():
                names = "".join(f",+{it.removeprefix('CAP_').lower()}" for it in unit.words(key))
                options += [f"--{flag}=-all{names}" for flag in flags if names]
            options += ["--no-new-privs"] if unit.get("NoNewPrivileges") in ("yes", "true") else []
            command = ["setpriv", *options, *command]
        stored = self.stored if is_main else []
        if stored:
            variables |= {"LISTEN_FDS": str(len(stored)), "LISTEN_FDNAMES": ":".join(name for name, _ in stored)}
            command = ["sh", "-c", 'LISTEN_PID=$$ exec "$@"', "sh", *command]

        def pass_descriptors() -> None:
            for target, (_, descriptor) in enumerate(stored, 3):
                os.dup2(descriptor, target)

        return subprocess.Popen(
            command,
            env=variables,
            cwd=unit.get("WorkingDirectory", "/").replace("~", user.pw_dir),
            umask=int(unit.get("UMask", "022"), 8),
            stdout=self.journal,
            stderr=self.journal,
            start_new_session=True,
            close_fds=False,
            preexec_fn=pass_descriptors,
        )


def running() -> list[Unit]:
    return [unit for it in sorted(STATE.glob("*.json")) if (unit := Unit(it.stem)).is_running()]


def wait_for(unit: Unit, is_done) -> None:
    while unit.is_running() and not is_done(unit.state()):
        time.sleep(0.05)


def wait_for_start(unit: Unit, earlier_starts: int) -> None:
    wait_for(unit, lambda state: state.get("starts", 0) > earlier_starts)
    if unit.state()["active"] == "failed" or (unit.is_running() and unit.state()["active"] != "active"):
        sys.exit(f"Job for {unit.name} failed because the control process exited with error code.")


def start(unit: Unit) -> None:
    if not unit.exists:
        sys.exit(f"Failed to start {unit.name}: Unit {unit.name} not found.")
    if unknown := [it for it in unit.values if not IMPLEMENTED.fullmatch(it) and not IGNORED.fullmatch(it)]:
        sys.exit(f"The stand-in for systemctl does not know {', '.join(unknown)}.")
    if unit.is_running():
        return
    for name in unit.words("Wants") + unit.words("Requires"):
        if name.endswith(".service"):
            start(Unit(name))
    if unit.name.endswith(".timer"):
        unit.record("active")
        if unit.get("OnBootSec") or unit.get("OnStartupSec") or unit.get("OnActiveSec") in ("0", "0s"):
            start(unit.triggered())
        return
    unit.record("activating")
    options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "start_new_session": True, "cwd": "/"}
    with (JOURNAL / f"{unit.name}.log").open("a") as journal:
        subprocess.Popen(["/usr/bin/systemctl", "supervise", unit.name], stderr=journal, env={"PATH": PATH}, **options)
    wait_for_start(unit, 0)


def supervise(unit: Unit) -> None:
    result = "failed"
    try:
        result = Supervisor(unit).run()
    finally:
        for name in unit.words("RuntimeDirectory"):
            shutil.rmtree(f"/run/{name}", ignore_errors=True)
        unit.record(result)


def stop(unit: Unit) -> None:
    for dependant in unit.dependants():
        stop(dependant)
    if supervisor := unit.state().get("supervisor"):
        os.kill(supervisor, signal.SIGTERM)
        wait_for(unit, lambda _: False)
    unit.record("inactive")


def restart(unit: Unit) -> None:
    if supervisor := (state := unit.state()).get("supervisor"):
        os.kill(supervisor, signal.SIGHUP)
        wait_for_start(unit, state["starts"])
    else:
        start(unit)
    for dependant in unit.dependants():
        restart(dependant)


def enable(unit: Unit) -> None:
    if not unit.exists:
        sys.exit(f"Failed to enable unit: Unit file {unit.name} does not exist.")
    for link in unit.links():
        if not link.is_symlink():
            link.parent.mkdir(exist_ok=True)
            link.symlink_to(unit.path)
            print(f"Created symlink {link} → {unit.path}.")
            with (STATE / "enabled").open("a") as file:
                print(link, file=file)


def disable(unit: Unit) -> None:
    for link in unit.links():
        if link.is_symlink():
            link.unlink()
            print(f'Removed "{link}".')


def shut_down() -> None:
    """Stops the units that were enabled last first, so that applications stop before their node."""
    for unit in [*reversed(enabled()), *running()]:
        stop(unit)


def enabled() -> list[Unit]:
    """Leaves out the units of the machine that runs the check."""
    links = (STATE / "enabled").read_text().split() if (STATE / "enabled").exists() else []
    return [Unit(Path(it).name) for it in links if Path(it).is_symlink()]


def systemctl(arguments: list[str]) -> None:
    verb, *names = (it for it in arguments if not it.startswith("-"))
    units, now = [Unit(it) for it in names], "--now" in arguments
    if verb == "is-active":
        print(*(it.state()["active"] for it in units), sep="\n")
        sys.exit(0 if any(it.state()["active"] == "active" for it in units) else 3)
    if os.geteuid() != 0:
        sys.exit(f"Failed to {verb}: Interactive authentication required.")
    actions = {
        "start": [start],
        "stop": [stop],
        "restart": [restart],
        "try-restart": [lambda unit: unit.is_running() and restart(unit)],
        "enable": [enable, start] if now else [enable],
        "disable": [disable, stop] if now else [disable],
        "supervise": [supervise],
    }
    if verb in actions:
        for action in actions[verb]:
            for unit in units:
                action(unit)
    elif verb == "daemon-reload":
        for file in STATE.glob("*.loaded"):
            file.unlink()
    elif verb == "fire-timers":
        for timer in (it for it in running() if it.name.endswith(".timer")):
            start(timer.triggered())
    elif verb in ("reboot", "poweroff"):
        shut_down()
        for unit in enabled() if verb == "reboot" else []:
            start(unit)
    else:
        sys.exit(f"The stand-in for systemctl does not know {verb}.")


def journalctl(arguments: str) -> None:
    """Prints the messages alone, as `-o cat` does."""
    if os.geteuid() != 0:
        sys.exit("No journal files were opened due to insufficient permissions.")
    unit, count = re.search(r"(?:-u|--unit)[ =](\S+)", arguments), re.search(r"(?:-n|--lines)[ =]?(\d+)", arguments)
    lines = (JOURNAL / f"{Unit(unit[1]).name}.log").read_text().splitlines()
    for line in lines[-int(count[1]) if count else 0 :]:
        print(re.sub(r"^<\d>", "", line))


if __name__ == "__main__":
    os.umask(0o022)
    program = Path(sys.argv[0]).name
    if program == "journalctl":
        journalctl(" ".join(sys.argv[1:]))
    else:
        systemctl(sys.argv[1:] if program == "systemctl" else [program])
