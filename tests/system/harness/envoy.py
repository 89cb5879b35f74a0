"""A real Envoy."""

from pathlib import Path

from .checks import until
from .client import request
from .hosts import Host, Process


def start_envoy(host: Host, name: str, config: Path, *flags: object, workers: int = 1, admin: str = "") -> Process:
    """Returns once Envoy has its config and, given the address of its `admin` port, reports that it is ready."""
    # Hot restart uses shared memory, which a network namespace does not separate from other Envoys.
    process = host.start(name, "envoy", "--disable-hot-restart", "--concurrency", workers, "-c", config, *flags)
    process.wait_for("starting workers")
    if admin:
        until(f"{name} is ready", lambda: request(f"http://{admin}/ready").status == 200)
    return process


def envoy_rejection(host: Host, config: Path) -> str:
    """Why Envoy rejects a config, or nothing if it accepts it. This mode opens no socket."""
    done = host.attempt("envoy", "--mode", "validate", "-l", "error", "-c", config)
    return f"exit code {done.returncode}: {done.stderr[-600:]}" if done.returncode else ""
