"""Stand-ins and checks for the pages about the store, logins, monitoring and backups."""

import json
import re
import secrets
import shutil
import time

from harness.checks import check, check_equal, until
from harness.paths import ROOT
from harness.servers import Server
from world import Page, World

BILLING = {"currency": "EUR", "db": {"host": "db1.internal"}, "retries": 5, "send_reminders": False}
PROMETHEUS_LOGIN = "/var/lib/prometheus/.config/skein/contexts/default"
# As in Debian's package, which leaves the user's home directory to root.
INSTALL_PROMETHEUS = """
id prometheus || useradd --system --user-group --home-dir /var/lib/prometheus --shell /usr/sbin/nologin prometheus
install -d /etc/prometheus /var/lib/prometheus
install -d -o prometheus -g prometheus /var/lib/prometheus/metrics2
echo '{}' >/etc/prometheus/prometheus.yml
systemctl enable --now prometheus
"""
PROMETHEUS_UNIT = """[Service]
User=prometheus
ExecStart={program} --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/var/lib/prometheus/metrics2
Restart=on-failure

[Install]
WantedBy=multi-user.target
"""


def check_no_keys(world: World, prefix: str) -> None:
    check_equal(f"the keys below {prefix}", world.laptop.attempt("skein", "get", prefix, "--prefix").stdout, "")


def check_nothing_named(world: World, name: str) -> None:
    check_no_keys(world, f"{name}/")
    for kind in ("config", "user", "role"):
        check(name not in world.laptop.skein(kind, "list"), f"`skein {kind} list` still shows {name}")


def last_good_revision(world: World) -> str:
    return re.search(r"revision (\d+) .*: Retry more often", world.laptop.skein("kv", "history", "billing/"))[1]


def check_billing(world: World) -> None:
    """Also checks that the history still reaches the state that the page restored."""
    template = world.laptop.write("billing.j2", '{{ document("billing/") | tojson }}')
    check_equal("billing's config", json.loads(world.laptop.skein("render", template)), BILLING)
    plan = world.laptop.skein("kv", "restore", "billing/", "--to", last_good_revision(world), "--dry-run")
    check(not re.search(r"(?m)^(create|update|delete) ", plan), f"the history has another state: {plan}")
    check(world.laptop.attempt("skein", "put", "billing/currency", "EUR").returncode != 0, "the policy is not enforced")


def check_mailer(world: World) -> None:
    """A new value must reach the rendered file, the Service, and the user on every server."""
    laptop, size = world.laptop, secrets.randbelow(10**9)
    laptop.skein("put", "mailer/batch_size", size)
    until("mailer.conf is current", lambda: f"= {size}\n" in world["m1"].run("cat", "/etc/mailer/mailer.conf"))
    read = ("run", "mailer", "--", "sh", "-c", "curl -sSf $SKEIN_KEYS_URL/batch_size")
    check_equal("what the Service reads", world["m1"].root.skein(*read).strip(), str(size))
    user = "mailer:" + laptop.run("cat", "mailer.password").strip()
    for server in world.servers:
        url = f"https://{server.name}:2379"
        document = laptop.run("curl", "-sSf", "--cacert", "mailer-ca.pem", "-u", user, f"{url}/v1/keys/mailer/")
        check_equal(f"what the user reads on {server.name}", json.loads(document)["batch_size"], size)
    etcdctl = ("etcdctl", "--endpoints=https://m1:2379", "--cacert=mailer-ca.pem", f"--user={user}")
    check_equal("what etcdctl reads", laptop.run(*etcdctl, "get", "mailer/batch_size").split()[1], str(size))
    check(laptop.attempt(*etcdctl, "get", "billing/retries").returncode != 0, "the user can read other keys")


def check_nightly_job(world: World) -> None:
    """Runs the line of each crontab, as on the next night."""
    world.laptop.skein("del", "/jobs/report/", "--prefix")
    outputs = []
    for server in world.servers:
        command = server.run("tail", "-n", "1", "/etc/cron.d/nightly-report").partition(" root ")[2].partition(" | ")[0]
        outputs.append(server.root.attempt("sh", "-c", command, env={"PATH": "/usr/bin:/bin"}).stdout)
    days = len(world.laptop.skein("get", "/jobs/report/", "--prefix").splitlines())
    check(days, f"no machine ran the job: {outputs}")
    check_equal("the number of reports", sum("sending the report" in it for it in outputs), days)


def run_ci_job(world: World) -> bool:
    return world.laptop.attempt("sh", "-c", "SKEIN_TOKEN=$(cat ci.token) sh ci-job.sh").returncode == 0


def logins(world: World) -> set[str]:
    return {line.split()[0] for line in world.laptop.skein("identity", "list").splitlines()}


def check_logins(world: World) -> None:
    check(run_ci_job(world), "the CI job fails")
    check_equal("the logins that should be gone", logins(world) & {"ci", "colleague"}, set())
    revoked = world.laptop.attempt("skein", "status", "--context", "trial")
    check(revoked.returncode != 0 and "revoked" in revoked.stderr, f"the revoked login gets {revoked}")


def check_no_ci_token(world: World) -> None:
    tokens = world.laptop.json("token", "list")["tokens"]
    active = [it for it in tokens if (it["role"], it["state"], it["uses"]) == ("admin", "active", 0)]
    check_equal("the pipeline's active tokens", active, [])


def install_browser(world: World) -> None:
    """`skein ui` prints a further line if it cannot open one."""
    world.laptop.install("/usr/local/bin/xdg-open", "#!/bin/sh\n", "755")


def install_prometheus(world: World) -> None:
    """Stands in for apt, with the real program."""
    program = shutil.which("prometheus")
    world.laptop.install("/usr/lib/systemd/system/prometheus.service", PROMETHEUS_UNIT.format(program=program))
    world.laptop.root.run("sh", "-ec", INSTALL_PROMETHEUS)


def check_scrapes(world: World) -> None:
    """Later pages rotate the CA, after which a new connection needs a certificate that the timer has renewed."""
    laptop, start = world.laptop, time.time()
    # Prometheus could still use a connection from before the rotation.
    files = {"--cacert": "ca.pem", "--cert": "cert.pem", "--key": "key.pem"}
    options = [word for flag, name in files.items() for word in (flag, f"{PROMETHEUS_LOGIN}/{name}")]
    laptop.run("sudo", "-u", "prometheus", "curl", "-sSf", *options, "https://m1:9901/metrics")

    def get(path: str, *arguments: str) -> dict:
        return json.loads(laptop.run("curl", "-sSf", f"http://localhost:9090/api/v1/{path}", *arguments))["data"]

    def has_scraped_all() -> bool:
        results = get("query", "--data-urlencode", f"query=up == 1 and timestamp(up) > {start}")["result"]
        return {it["metric"]["instance"] for it in results} == {f"{it.name}:9901" for it in world.servers}

    until("Prometheus scrapes every server again", has_scraped_all)
    loaded = {rule["name"] for group in get("rules")["groups"] for rule in group["rules"]}
    named = set(re.findall(r"`(Skein[A-Z]\w+)`", (ROOT / "docs/guide/monitoring.md").read_text()))
    check(named, "the page names no alert")
    check_equal("the page's alerts that Prometheus lacks", named - loaded, set())


def check_no_monitor(world: World) -> None:
    check("prometheus" not in logins(world), "the login of Prometheus is still valid")
    timer = world.laptop.attempt("systemctl", "is-active", "skein-renew@prometheus.timer")
    check_equal("the timer", timer.stdout, "inactive\n")


def check_backups(world: World) -> None:
    """Each server's latest scheduled snapshot must be of today's mesh, and restorable with the reader's key."""
    mesh = re.search(r"mesh (\w+)", world.laptop.skein("status"))[1]
    key = world.laptop.run("cat", "recovery.key")
    latest = 'skein snapshot status "$(ls -t /var/backups/skein/*.skein | head -n 1)" --recovery-key-file -'

    def is_of_this_mesh(server: Server) -> bool:
        return f"of mesh {mesh}" in server.root.run("sh", "-c", latest, stdin=key)

    until("every server has a snapshot of this mesh", lambda: all(map(is_of_this_mesh, world.servers)))
    until("doctor accepts them", lambda: re.search(r"ok +backups", world.laptop.attempt("skein", "doctor").stdout))


def write_after_snapshot(world: World) -> None:
    world.laptop.skein("put", "notes/late", "not in the snapshot")


def check_restored(world: World) -> None:
    """The missing key shows that the store has come from the snapshot, and not from a server's old data."""
    world.wait_until_synced()
    notes = world.laptop.skein("get", "notes/", "--prefix")
    check_equal("the restored keys", notes, "notes/motto\tTest your backups\n")
    check_backups(world)


def check_no_schedule(world: World) -> None:
    check_no_keys(world, "notes/")
    for server in world.servers:
        check("\nsnapshot-dir:" not in server.run("cat", "/etc/skein/node.yaml"), f"{server.name} still has a schedule")


PAGES = {
    "keys.md": Page(
        fails=["laptop$ skein put billing/currency EUR"],
        replace={"--to 42": lambda world: f"--to {last_good_revision(world)}"},
        verify=check_billing,
        verify_undone=lambda world: check_nothing_named(world, "billing"),
    ),
    "from-code.md": Page(
        background=["m1$ sudo skein run mailer -- python3"],
        repeats=["laptop$ skein services mailer"],
        verify=check_mailer,
        verify_undone=lambda world: check_nothing_named(world, "mailer"),
    ),
    "locks.md": Page(
        background=["m1$ sudo skein lock"],
        fails=["m2$ sudo skein lock /locks/migrate --no-wait", "m2$ sudo nightly-report"],
        verify=check_nightly_job,
        verify_undone=lambda world: check_no_keys(world, "/jobs/"),
    ),
    "guarantees.md": Page(
        fails=["laptop$ skein get drill/step", "laptop$ skein put drill/step three"],
        verify=lambda world: check_equal("the key", world.laptop.skein("get", "drill/step"), "two\n"),
        verify_undone=lambda world: check_no_keys(world, "drill/"),
    ),
    "logins.md": Page(
        fails=["laptop$ skein put greeting", "laptop$ skein status --context trial"],
        verify=check_logins,
        verify_undone=check_no_ci_token,
    ),
    "monitoring.md": Page(
        prepare=install_browser,
        not_run={
            "laptop$ sudo apt install prometheus": "the machines have no package lists",
            "laptop$ sudo apt purge --yes prometheus": "apt did not install it",
        },
        after={
            "laptop$ sudo apt install prometheus": install_prometheus,
            "laptop$ sudo apt purge --yes prometheus": lambda world: world.laptop.root.run(
                "systemctl", "disable", "--now", "prometheus"
            ),
        },
        repeats=["laptop$ promtool query"],
        verify=check_scrapes,
        verify_undone=check_no_monitor,
    ),
    "backups.md": Page(
        before={"m1$ sudo systemctl stop skein": write_after_snapshot},
        verify=check_restored,
        verify_undone=check_no_schedule,
    ),
}
