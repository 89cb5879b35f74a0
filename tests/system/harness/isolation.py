"""Private network, IPC, PID and mount namespaces for a check."""

import os
import subprocess
import sys

from .checks import check

MARKER = "SKEIN_TEST_ISOLATED"


def is_isolated() -> bool:
    return MARKER in os.environ and os.getpid() == 1


def isolate() -> None:
    """Starts this program again in new namespaces, which have no route to any network. Returns only in those.

    Every process ends with this one, which is the first of the PID namespace.
    """
    if MARKER not in os.environ:
        unshare = ["unshare", "--net", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]
        unshare += ["--map-root-user"] if os.geteuid() != 0 else []
        environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        os.execvpe("unshare", [*unshare, sys.executable, *sys.argv], {**environment, MARKER: "1"})
    check(is_isolated(), f"not in its own namespaces; unset {MARKER}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
