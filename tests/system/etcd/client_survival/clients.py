"""Building and starting the programs. README.md describes what they do and print."""

from pathlib import Path

from harness.checks import check
from harness.hosts import Host, Process
from harness.paths import TARGET, TOOLS
from stores import PASSWORD, USER, Skein, Store

PROGRAMS = Path(__file__).resolve().with_name("programs")
OWN = ("rust", "commands")
# A comparison with etcd needs a sample, whereas one loss fails Skein's own clients.
WORKERS = {"rust": 3, "commands": 2, "go": 12, "node": 12, "python": 12}
# With a shared login, one command would renew the certificate and the member list for all.
LOGINS = {"rust": ["rust"], "commands": ["put", "watch", "render", "lock", "register"]}
# What each worker must keep doing.
JOBS = {name: ["write", "event", "lease", "lock"] for name in WORKERS}
JOBS["rust"] += ["state"]
JOBS["commands"] += ["state", "quiet-event"]


def prepare(host: Host, client: str) -> list[object]:
    """Returns the program's command."""
    if client == "rust":
        example = TARGET / "debug/examples/survivor"
        check(example.exists(), f"{example} does not exist; run cargo test --workspace --no-run")
        return [example]
    if client == "go":
        settings = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOCACHE": str(TOOLS / "go-cache")}
        host.run("/usr/bin/go", "build", "-o", "go-client", PROGRAMS / "client.go", env=settings, seconds=600)
        return [host.home / "go-client"]
    return {
        "commands": ["python3", PROGRAMS / "commands.py"],
        "node": ["node", PROGRAMS / "client.js"],
        # The library's generated code is too old for protobuf's native implementation.
        "python": ["env", "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=python", "python3", PROGRAMS / "client.py"],
    }[client]


def start(store: Store, client: str, command: list[object]) -> Process:
    environment = password_access(store, "SKEIN" if client == "commands" else "ETCDCTL")
    if isinstance(store, Skein) and client in OWN:
        for context in LOGINS[client]:
            store.log_in(context)
        environment = {"SKEIN_CONTEXT": LOGINS[client][0]}
    return store.host.start(client, *command, *workers(client), env=environment)


def workers(client: str) -> list[str]:
    return [f"{client}-{it:02}" for it in range(WORKERS[client])]


def password_access(store: Store, prefix: str = "ETCDCTL") -> dict[str, str]:
    values = {"ENDPOINTS": ",".join(store.endpoints), "CACERT": str(store.ca), "USER": USER, "PASSWORD": PASSWORD}
    return {f"{prefix}_{name}": value for name, value in values.items()}
