"""Leaves the deployment running, with a way into its machines."""

import contextlib
import os
import shlex
import signal

from deployment import Deployment

OUTER_PID = "SKEIN_REFERENCE_OUTER_PID"


def remember_outer_pid() -> None:
    """Call this before the sandbox hides the id by which other terminals know this process."""
    os.environ.setdefault(OUTER_PID, str(os.getpid()))


def keep_running(deployment: Deployment) -> None:
    pid = os.environ[OUTER_PID]
    sandbox = ["nsenter", f"--target={pid}", "--mount", "--net", f"--pid=/proc/{pid}/ns/pid_for_children"]
    print("\nThe deployment is running. These open a shell on a machine, or run their arguments there:")
    for name, host in {"laptop": deployment.laptop, **{it.name: it.host for it in deployment.nodes.values()}}.items():
        variables = [f"{key}={value}" for key, value in host.environment.items()]
        command = shlex.join([*sandbox, *host.enter, "env", "-i", f"--chdir={host.home}", *variables])
        script = host.write("enter", f'#!/bin/sh\n[ $# -gt 0 ] || set -- bash\nexec {command} TERM="$TERM" "$@"\n')
        script.chmod(0o700)
        print(f"  {name:<8}{script}")
    print("On the laptop, try:\n  skein status")
    print(f"  curl --cacert site-root.pem --connect-to ::{deployment.mesh.server().ip} https://shop.internal/")
    print(f"  curl {deployment.dashboard_url}api/overview")
    print("Ctrl-C ends it.", flush=True)
    with contextlib.suppress(KeyboardInterrupt):
        signal.pause()
