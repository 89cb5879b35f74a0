"""What an operator sees: the complaints of `status`, `doctor` and the dashboard, and the stored data."""

import json
import re
from collections.abc import Iterator

from clients import AGENT
from deployment import LOCKED_OUT, STORE_NAME, Deployment
from harness.checks import check, check_equal, until

# The clients send requests there that must be refused, and the dashboard is right to point that out.
REFUSING = re.compile(
    r"listener:.*|virtual_host:default/(redirect|shop|service:(web|api))"
    r"|cluster:default/service:(web|api)|route:default/(shop/2|redirect/[01]|service:(web|api)/0)"
)
# These describe the last minutes, in which the steps have stopped servers and reverted a roll-out on purpose.
OF_EARLIER_STEPS = {"leader-changes", "store-calls-failing", "rollout-reverted"}
# These are true of a busy test machine.
OF_THE_MACHINE = {"slow-fsync", "slow-link", "workers-saturated"}
# This is reported for a minute after the step in which that client has tried to log in.
WRONG_PASSWORD = re.compile(rf".*logins keep failing[^:]*: user `{LOCKED_OUT}` \([^)]*\)")
CLIENT_ERRORS = re.compile(r"\d+ % of the requests end in a client error")


def status(deployment: Deployment) -> Iterator[str]:
    report = deployment.monitor.json("status")
    if not report["has_quorum"] or report["failure_tolerance"] != 1:
        yield f"quorum: {report['has_quorum']}, failure tolerance: {report['failure_tolerance']}"
    names = [node["name"] for node in report["nodes"]]
    if sorted(names) != sorted(node.name for node in deployment.nodes.values()):
        yield f"the nodes are {names}"
    for node in report["nodes"]:
        if node["state"] != "SYNCED":
            yield f"{node['name']} is {node['state'].lower()}"
        listeners = [it for it in node["listeners"] if it["state"] != "listening"]
        for problem in filter(None, [node["store_error"], *node["refused"], *node["warnings"], *listeners]):
            yield f"{node['name']}: {problem}"


def doctor(deployment: Deployment) -> Iterator[str]:
    done = deployment.laptop.attempt("skein", "doctor", "-o", "json")
    check('"findings"' in done.stdout, f"doctor: {done.stdout}{done.stderr}")
    report = json.loads(done.stdout)
    check_equal("doctor's exit code", done.returncode, int(report["outcome"] == "failure"))
    for finding in report["findings"]:
        # Syncs that are only a little slow get advice, which has no code.
        is_expected = finding["code"] in OF_EARLIER_STEPS | OF_THE_MACHINE or finding["check"] == "fsync"
        if finding["outcome"] != "ok" and not is_expected and not WRONG_PASSWORD.fullmatch(finding["message"]):
            yield f"{finding['node'] or finding['check']} {finding['message']}"


def dashboard(deployment: Deployment) -> Iterator[str]:
    overview = deployment.dashboard("overview")
    for problem in overview["problems"]:
        is_expected = problem["code"] in OF_EARLIER_STEPS | OF_THE_MACHINE
        if not is_expected and not WRONG_PASSWORD.fullmatch(problem["message"]):
            yield problem["message"]
    for box in deployment.dashboard("graph?show=problems")["nodes"]:
        if box["reason"] and not (REFUSING.fullmatch(box["id"]) and CLIENT_ERRORS.fullmatch(box["reason"])):
            yield f"{box['id']}: {box['reason']}"
    yield from (f"no figures from {node}" for node in overview["origin"]["missing"])


OBSERVERS = {"dashboard": dashboard, "status": status, "doctor": doctor}


def without_error_rates(complaints: Iterator[str]) -> Iterator[str]:
    """The dashboard gives a rate as a box's only reason, or after another one. A problem adds its cause."""
    complaints = (it for it in complaints if not re.search(r"^(traffic )?\S+/\S+: \d+ % of the requests fail[,:]", it))
    return filter(None, (re.sub(r"(^[^;]*:|;) \d+ % of the requests fail$", "", it) for it in complaints))


def stored_orders(deployment: Deployment, place: str) -> set[str]:
    """What etcdctl reads from one server, as the application's user."""
    flags = [f"--endpoints=https://{deployment.nodes[place].address('client')}", "--cacert=ca.pem"]
    flags += [f"--user=shop:{deployment.password}", "--dial-timeout=30s", "--command-timeout=30s"]
    values = deployment.laptop.run("etcdctl", *flags, "get", "/shop/orders/", "--prefix", "--print-value-only")
    return set(values.split())


def stored_jobs(deployment: Deployment) -> set[str]:
    """What Redis holds, read without the mesh."""
    return set(deployment.nodes[AGENT].host.run("redis-cli", "-s", "redis.sock", "smembers", "jobs").split())


def patroni(deployment: Deployment) -> Iterator[str]:
    """Patroni uses the JSON gateway. It retries forever, so its first error ends the attempt."""
    etcd = {"host": f"{STORE_NAME}:2379", "use_proxies": True, "protocol": "https"}
    etcd |= {"cacert": "ca.pem", "username": "shop", "password": deployment.password}
    config = deployment.laptop.write("patroni.json", json.dumps({"scope": "db", "namespace": "/shop/", "etcd3": etcd}))
    process = deployment.laptop.start("patroni", "patronictl", "-c", config, "list")
    until("patronictl ends or reports an error", lambda: process.poll() is not None or "ERROR" in process.log())
    process.kill()
    if process.returncode != 0 or "Cluster: db" not in process.output():
        yield " ".join((process.log() + process.output()).split())
