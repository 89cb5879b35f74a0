"""The directory and the lifetime of a check: its cleanup, and its logs on failure."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from .checks import Failure, Fatal, check
from .hosts import Host
from .isolation import is_isolated, isolate
from .paths import SKEIN

INHERITED = ("NODE_PATH", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE")
LOG_LINES = 20


class Sandbox(Host):
    """The host that the check itself runs on. The binary under test is `skein` on its PATH."""

    def __init__(self, home: Path, cleanup: contextlib.ExitStack) -> None:
        environment = {name: os.environ[name] for name in INHERITED if name in os.environ}
        super().__init__("localhost", home, {**environment, "PATH": f"{home / 'bin'}:{os.environ['PATH']}"})
        self.cleanup = cleanup
        program = home / "bin/skein"
        program.parent.mkdir()
        if is_isolated():
            # Other Unix users may be unable to follow a link to the binary.
            os.umask(0o022)
            home.chmod(0o755)
            program.parent.chmod(0o755)
            program.touch()
            self._mount(SKEIN, program)
        else:
            program.symlink_to(SKEIN.resolve(strict=True))
        cleanup.callback(self.kill_all)

    def replace_file(self, path: str, text: str) -> None:
        """Replaces a file such as /etc/hosts, for this check and its machines only."""
        self._mount(self.write(Path(path).name, text), Path(path))

    def resolve_services(self) -> None:
        """Makes each machine's node its resolver."""
        self.replace_file("/etc/resolv.conf", "nameserver 127.77.0.1\n")
        self.replace_file("/etc/nsswitch.conf", "hosts: files dns\n")

    def print_logs(self) -> None:
        for log in sorted([*self.home.glob("*.log"), *self.home.glob("*/*.log")]):
            if lines := log.read_text(errors="replace").splitlines()[-LOG_LINES:]:
                print(f"--- {log.relative_to(self.home)}", *lines, sep="\n", file=sys.stderr)

    def _mount(self, source: Path, target: Path) -> None:
        check(is_isolated(), "mounts need sandbox(isolated=True)")
        self.run("mount", "--bind", source.resolve(), target)
        self.cleanup.callback(self.attempt, "umount", "--lazy", target)


@contextlib.contextmanager
def sandbox(*, isolated: bool = False) -> Iterator[Sandbox]:
    """Wraps a check. After a failure it prints the end of each log, keeps the directory and exits.

    With `isolated`, the program starts again from its beginning, in namespaces of its own.
    """
    if isolated:
        isolate()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    home = Path(tempfile.mkdtemp(prefix="skein-check-"))
    with contextlib.ExitStack() as removal, contextlib.ExitStack() as cleanup:
        removal.callback(shutil.rmtree, home, ignore_errors=True)
        box = Sandbox(home, cleanup)
        try:
            yield box
        except (Exception, SystemExit) as error:
            if isinstance(error, SystemExit) and not isinstance(error.code, str):
                raise
            removal.pop_all()
            box.print_logs()
            print(f"--- the logs and data are in {home}", file=sys.stderr)
            if isinstance(error, Failure | Fatal | subprocess.TimeoutExpired):
                sys.exit(f"FAILED: {error}")
            raise
