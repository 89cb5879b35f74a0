#!/usr/bin/env python3
# tier: long
# area: store services
# summary: Services use their keys with HTTP, skein, etcdctl and npm's etcd3, through kills, renewals and revocation
# needs: root ip nft unshare nsenter etcdctl curl openssl node node:etcd3=npm:etcd3@1.1
# takes: 1m
"""Three servers and an agent, with certificates that last 30 s."""

import json
import re
import signal
from base64 import b64encode

from harness.checks import check, check_equal, confirm, eventually, passed, until
from harness.followers import start_follower
from harness.hosts import Host, Process
from harness.machines import Bridge, Machine
from harness.manual import code_blocks
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

CONFIG = """
{ kind: Service, name: shop, keys: true, nodes: all }
---
{ kind: Service, name: vault, keys: true }
---
{ kind: Service, name: bank, keys: true, nodes: [m1] }
---
{ kind: Service, name: plain }
"""
SHOP, BANK = "/skein/keys/default/shop/", "/skein/keys/default/bank/"
ETCDCTL = ("etcdctl", "--command-timeout=30s", "--dial-timeout=30s")
PROGRAM = """
const { Etcd3 } = require("etcd3");
const keys = new Etcd3({ hosts: process.env.SKEIN_KEYS_ENDPOINT }).namespace(process.env.SKEIN_KEYS_PREFIX);
(async () => {
  await keys.lock("npm-lock").do(() => keys.if("npm", "Create", "==", 0).then(keys.put("npm").value("1")).commit());
  const watcher = await keys.watch().key("step").startRevision("1").create();
  watcher.on("put", (it) => console.log(`${it.value}`));
})();
"""


def shop(*flags: str) -> tuple[str, ...]:
    return ("skein", "run", "shop", *flags, "--")


def encode(text: str) -> str:
    return b64encode(text.encode()).decode()


def post(path: str, **body: object) -> tuple[str, ...]:
    return ("sh", "-c", f'curl -sSN "$SKEIN_KEYS_ENDPOINT/v3/{path}" -d "$0"', json.dumps(body))


def curl(path: str, *flags: str) -> tuple[str, ...]:
    return ("sh", "-c", f'curl -sS "$@" "$SKEIN_KEYS_URL/{path}"', "curl", *flags)


def refused(host: Host, reason: str, *command: object) -> None:
    result = host.attempt(*command)
    check(reason in result.stdout + result.stderr, f"{command}: expected {reason!r}, found {result}")


def check_clients(host: Host, *flags: str) -> None:
    run, key = shop(*flags), f"{SHOP}{host.name}{len(flags)}"
    host.run(*run, "skein", "put", key, "one")
    check("one" in host.run(*run, *ETCDCTL, "get", key), "etcdctl does not read the key")
    host.run(*run, *ETCDCTL, "txn", stdin=f'value("{key}") = "one"\n\nput {key} two\n\n\n')
    check(encode("two") in host.run(*run, *post("kv/range", key=encode(key))), "the gateway does not read the key")
    name = key.removeprefix(SHOP)
    check_equal("the key over HTTP", host.run(*run, *curl(name)), "two")
    host.run(*run, *curl("db/host", "-f", "-X", "PUT", "-d", "db1"))
    check_equal("all keys over HTTP", json.loads(host.run(*run, *curl(""))), {name: "two", "db": {"host": "db1"}})
    host.run(*run, *curl("db/host", "-f", "-X", "DELETE"))
    host.run(*run, *ETCDCTL, "lock", f"{SHOP}lock", "true")
    check("two" in host.run(*run, "skein", "lock", f"{SHOP}lock", "--", "skein", "get", key), "no read under a lock")
    check('"key"' in host.run(*run, *post("lock/lock", name=encode(key))), "the gateway grants no lock")
    host.run(*run, *ETCDCTL, "put", key, stdin="x" * 1_000_000)
    check(len(host.run(*run, *ETCDCTL, "get", key)) > 1_000_000, "a large value is cut")
    host.run(*run, *curl(name, "-f", "-X", "PUT", "--data-binary", "@-"), stdin="y" * 1_000_000)
    check(host.run(*run, *curl(name)) == "y" * 1_000_000, "a large value is cut over HTTP")
    check_equal("deleted keys", host.run(*run, *ETCDCTL, "del", "--prefix", SHOP).strip(), "2")
    passed(f"all clients work on {host.name} {flags}")


def check_confinement(host: Host) -> None:
    bank = ("skein", "run", "bank", "--", *ETCDCTL)
    lease = host.run(*bank, "lease", "grant", 600).split()[1]
    host.run(*bank, "put", f"{BANK}a", "secret", f"--lease={lease}")
    for command in [
        f"get {BANK}a",
        "get --prefix /skein/config/",
        "put /shop/a 1",
        f"put {SHOP}a 1 --lease={lease}",
        f"lease revoke {lease}",
        f"lease timetolive {lease}",
        f"lease keep-alive --once {lease}",
        "lease list",
        "member list",
        "user list",
        "compaction 1",
        "snapshot save snapshot.db",
    ]:
        refused(host, "permission denied", *shop(), *ETCDCTL, *command.split())
    refused(host, "permission denied", *shop(), "skein", "token", "create", "--role=admin")
    refused(host, "permission denied", *shop(), *post("cluster/member/list"))
    refused(host, "permission denied", *shop(), *curl("../bank/a"))
    direct = ("skein", "get", f"{SHOP}a", "--endpoints=http://127.77.0.1:948")
    refused(host, "does not run as a service", *direct)
    refused(host, "keys: true", "skein", "run", "plain", "--", *direct)
    passed("a service on a server reaches nothing else")

    check(not re.search("ETCDCTL_END|SKEIN_KEYS", host.skein("run", "plain", "--", "env")), "variables without `keys`")
    own = {"ETCDCTL_ENDPOINTS": "own"}
    check_equal("etcdctl's endpoints", host.run(*shop(), "printenv", *own, env=own), "own\n")
    confirm("secret" in host.run(*shop(), "skein", "get", f"{BANK}a", "--data-dir=skein-data"), "own settings win")
    host.skein("role", "grant-permission", "skein-service/default/shop", "readwrite", "/shop/", "--prefix")
    confirm(host.run(*shop(), *ETCDCTL, "put", "/shop/a", 1), "an admin grants a further prefix")


def check_elections(host: Host) -> None:
    bank, name = ("skein", "run", "bank", "--"), encode(f"{BANK}election")
    lease = json.loads(host.run(*bank, *post("lease/grant", TTL=600)))["ID"]
    leader = json.loads(host.run(*bank, *post("election/campaign", name=name, lease=lease)))["leader"]
    proclaim = post("election/proclaim", leader=leader, value=encode("elected"))
    read, resign = post("election/leader", name=name), post("election/resign", leader=leader)
    for call in [
        proclaim,
        read,
        resign,
        post("election/campaign", name=name),
        post("election/observe", name=name),
        post("lock/lock", name=name),
        post("lock/lock", name=encode(f"{SHOP}lock"), lease=lease),
        post("lock/unlock", key=leader["key"]),
    ]:
        refused(host, "permission denied", *shop(), *call)
    host.run(*bank, *proclaim)
    check(encode("elected") in host.run(*bank, *read), "the leader's value is missing")
    host.run(*bank, *resign)
    confirm("no leader" in host.run(*bank, *read), "elections and locks work only inside the prefix")


def relayed(agent: Node, server: Node, service: str, path: str, **body: object) -> tuple[object, ...]:
    """A call with the agent's certificate, past the agent's own checks."""
    files = agent.data_dir / "credentials"
    tls = ("--cacert", files / "ca.pem", "--cert", files / "cert.pem", "--key", files / "key.pem")
    headers = ("-H", f"skein-relay-service: default/{service}", "-H", f"skein-relay-path: /v3/{path}")
    url = f"https://{server.address('client')}/skein.service.v1.Keys/Relay"
    return ("curl", "-sSN", *tls, *headers, url, "-d", json.dumps(body))


def all_follow(mesh: Mesh, watchers: list[Process], step: str) -> None:
    until("a write succeeds", lambda: mesh.agents[0].host.run(*shop(), *ETCDCTL, "put", f"{SHOP}step", step))
    for watcher in watchers:
        watcher.wait_for(step)
    passed(f"all watches continue {step}")


def check_outages(mesh: Mesh) -> None:
    agent = mesh.agents[0]
    host = agent.host
    first = host.write("first.pem", (agent.data_dir / "credentials/cert.pem").read_text())
    watchers = [
        host.start("etcdctl", *shop("--isolate"), *ETCDCTL, "watch", "--rev=1", f"{SHOP}step"),
        host.start("watch", *shop(), "skein", "watch", "--initial", f"{SHOP}step"),
        host.start("npm", *shop(), "node", "-e", PROGRAM),
        start_follower(host, "python", "shop", "--isolate"),
        start_follower(host, "node", "shop"),
    ]
    lease = host.run(*shop(), *ETCDCTL, "lease", "grant", 30).split()[1]
    keeper = host.start("lease", *shop(), *ETCDCTL, "lease", "keep-alive", lease)
    all_follow(mesh, watchers, "from their start")
    leader = mesh.leader()
    for server in sorted(mesh.servers, key=lambda it: it is not leader):
        server.kill()
        all_follow(mesh, watchers, f"without {server.name}")
        server.start().wait_until_ready()
        read = ("get", f"{SHOP}step", f"--endpoints={server.address('client')}")
        until(f"{server.name} serves again", lambda it=server, read=read: it.skein(*read))
    frozen = mesh.leader().process
    frozen.send_signal(signal.SIGSTOP)
    all_follow(mesh, watchers, "past a frozen leader")
    frozen.send_signal(signal.SIGCONT)
    for follower in watchers[-2:]:
        check("cannot read" not in follower.log(), f"{follower.name} noticed a fail-over: {follower.log()}")
    expiry = ("openssl", "x509", "-checkend", 0, "-in", first)
    until("the agent's first certificate expires", lambda: "will expire" in host.attempt(*expiry).stdout)
    all_follow(mesh, watchers, "after a renewal")
    agent.restart()
    all_follow(mesh, watchers, "after a restart of their node")
    renewals = keeper.output().count("keepalived")
    eventually("the lease has outlasted all that", lambda: keeper.output().count("keepalived") > renewals)


def check_revocation(server: Node, agent: Node) -> None:
    reasons = {"bank": "may not run", "vault": "selects it", "plain": "keys: true", "gone": "no Service"}
    for service, reason in reasons.items():
        refused(agent.host, reason, *relayed(agent, server, service, "kv/range", key=encode(f"{BANK}a")))
    passed("the server refuses an agent the services that it may not run")
    request = {"key": encode(f"{SHOP}step")}
    for change in ("keys: false", "keys: true, nodes: [m1]", None):
        server.apply(CONFIG, "--wait", "--accept-impact")
        watchers = [
            agent.host.start("json", *shop(), *post("watch", create_request=request)),
            agent.host.start("relayed", *relayed(agent, server, "shop", "watch", create_request=request)),
        ]
        for watcher in watchers:
            watcher.wait_for("created")
        if change:
            server.apply(f"{{ kind: Service, name: shop, {change} }}")
        else:
            server.skein("del", "/skein/config/default/Service/shop")
        for watcher in watchers:
            until(f"{watcher.name} ends", lambda it=watcher: it.poll() is not None)
        passed(f"open watches end with {change or 'the Service'}")


def check_guide(server: Node) -> None:
    host = server.host
    markers = ("kind: Service", "skein put", "Etcd3", "grant-permission", "user delete")
    blocks = code_blocks("services/keys.md", {})
    config, first_steps, program, permissions, removal = (next(it for it in blocks if mark in it) for mark in markers)
    server.apply(config, "--wait")
    check(host.run("sh", "-ec", first_steps).endswith("4"), "curl does not read the key")
    host.run("sh", "-ec", permissions)
    check_equal("the program's output", host.run(*shop(), "node", "-e", program), "4\n")
    refused(host, "permission denied", *shop(), "skein", "put", "shop/a", 1)
    refused(host, "permission denied", *shop(), *curl("a", "-X", "PUT"))
    host.run(*shop(), "skein", "lock", "/locks/shop/a", "--", "true")
    host.run("sh", "-ec", removal)
    readers = [host.start(f"reader{n}", *shop(), *ETCDCTL, "get", "shop/workers") for n in range(6)]
    for reader in readers:
        reader.wait_for("shop/workers")
    passed("the guide works, and concurrent first calls create the user again")


def main(box: Sandbox) -> None:
    box.environment["SKEIN_TIMEOUT"] = "30s"
    bridge = Bridge(box)
    servers = [Node(Machine(bridge, n), "--workers=1", "--audit-log=audit.jsonl") for n in (1, 2, 3)]
    server, agent = servers[0], Node(Machine(bridge, 4), "--workers=1")
    mesh = Mesh(servers, [agent]).init("--certificate-ttl=30s")
    server.apply(CONFIG, "--wait")
    for node in (agent, server):
        check_clients(node.host)
        check_clients(node.host, "--isolate")
    check_confinement(server.host)
    check_elections(server.host)

    def audited() -> set[tuple[str, str]]:
        lines = [json.loads(line) for it in servers for line in (it.host.home / "audit.jsonl").read_text().splitlines()]
        own = [it for it in lines if it["who"].get("user") == "skein-service/default/shop"]
        return {(it["action"], it["outcome"]) for it in own}

    eventually("the audit log names it", lambda: {("KV/Put", "ok"), ("Cluster/MemberList", "denied")} <= audited())
    check_outages(mesh)
    check_revocation(server, agent)
    check_guide(server)


if __name__ == "__main__":
    with sandbox(isolated=True) as box:
        main(box)
