"""One mesh, which tries one change after the other."""

import asyncio
import itertools
import json
import re
import subprocess
import sys
import time
import zlib
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from fnmatch import fnmatch
from pathlib import Path

import backends
from catalogue import Case, Tree, merge, render, substitute
from clients import CALLER_PORT, Client, ClientSpec
from fixtures import CREDENTIALS, MODULES
from harness.addresses import is_refused
from harness.checks import Failure, check, until
from harness.hosts import Host
from harness.meshes import Mesh
from harness.nodes import DEFAULT_PORTS, LoopbackNode, Node
from harness.sandbox import Sandbox
from results import Result, Trial

COMMAND_SECONDS = 300
RECOVERY_SECONDS = 10
# How long the clients continue after the command. A change without stages needs time to show its harm.
AFTERMATH_SECONDS = {"refused": 0, "applied": 10}
# Heartbeats take most of an idle node's CPU time, and many meshes share the machine.
NODE_FLAGS = ("--workers=1", "--heartbeat-interval=600ms", "--election-timeout=3s")
APPLY = ("apply", "-f", "-", "--owner=git", "--prune")
APPLICATION = (sys.executable, Path(__file__).with_name("application.py"))
# The application runs as root, so `skein run` must name the variables that a namespace's Settings may set.
SETTINGS_ENV = "--settings-env=CRASH_AFTER,DATABASE,DELAY,GREETING,GRETING,LOG_LEVEL,PASSWORD,WORKERS"


class Variables(dict[str, str]):
    """A trial has its own namespace and ports, so that what nodes remember of earlier traffic does not apply to it."""

    _numbers = itertools.count(10_000)

    def __missing__(self, name: str) -> str:
        kind, _, user = name.partition("_")
        if kind in CREDENTIALS:
            return CREDENTIALS[kind](user)
        check(name == "namespace" or kind == "port", f"${name} is not a variable")
        self[name] = ("trial" if name == "namespace" else "") + str(next(self._numbers))
        return self[name]


class Testbed:
    def __init__(self, box: Sandbox, number: int, variables: Mapping[str, str], servers: int) -> None:
        """Forms a mesh of three nodes."""
        self._box, self._variables = box, variables
        self._host = Host(f"mesh{number}", box.home / f"mesh{number}", box.environment | {"SKEIN_TIMEOUT": "60s"})
        box.cleanup.callback(self._host.kill_all)
        self._networks = networks = {f"n{it}": f"127.{number}.{it}" for it in (1, 2, 3)}
        nodes = [self._node(name, network) for name, network in networks.items()]
        self._mesh = Mesh(nodes[:servers], nodes[servers:]).init()
        self._mesh.server().apply("kind: Service\nname: web", "--wait=60s")
        for node in nodes:
            network = networks[node.name]
            relay = ("socat", f"TCP-LISTEN:{CALLER_PORT},bind={node.ip},fork", f"TCP:{network}.1:949")
            self._host.start(f"{node.name}-web", "skein", "run", "web", f"--socket=@{network}", "--", *relay)
        until("the callers listen", lambda: not any(is_refused(it.ip, CALLER_PORT) for it in nodes))

    async def run(self, trial: Trial) -> Result:
        variables, result = Variables(self._variables), Result(trial, has_agent=bool(self._mesh.agents))
        defaults = {"traffic_sample": False} if trial.mode == "no-sample" else {}
        config = merge(trial.case.config, {"Defaults/default": defaults})
        if trial.mode == "unguarded":
            # The policy has no effect without stages, and an earlier release may not know its fields.
            config.pop("RolloutPolicy/default", None)
        try:
            async with AsyncExitStack() as cleanup:
                await self._provide(trial.case, variables, cleanup)
                await asyncio.to_thread(self._set_up, config, trial.case.change, variables)
                await asyncio.to_thread(self._start_instances, trial.case, variables, cleanup)
                clients = self._clients(trial, variables)
                for client in clients:
                    cleanup.callback(client.close)
                await _warm_up(clients, 0 if trial.mode == "unguarded" else trial.case.warm_up)
                started, judged = time.monotonic(), [it for it in clients if it.name not in trial.case.accepted]
                await asyncio.to_thread(self._submit, render(merge(config, trial.case.change), variables), result)
                await self._watch(judged, result)
                await _measure(judged, started, result)
        except (Failure, subprocess.TimeoutExpired) as error:
            result.outcome = "error"
            result.evidence.append(str(error))
        return result

    async def _provide(self, case: Case, variables: Variables, cleanup: AsyncExitStack) -> None:
        """Writes the case's files, and starts its backends."""
        variables["files"] = str(self._box.home / "www" / variables["namespace"])
        for name, text in case.files.items():
            path = Path(variables["files"], name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        for name, rules in case.backends.items():
            server = await backends.start_scripted(substitute(rules, variables))
            cleanup.callback(server.close)
            variables[name] = f"{backends.IP}:{server.sockets[0].getsockname()[1]}"

    def _start_instances(self, case: Case, variables: Variables, cleanup: AsyncExitStack) -> None:
        ports = []
        for service, nodes in case.instances.items():
            for node in nodes:
                ports.append(port := variables[f"port_instance{len(ports)}"])
                flags = (f"--socket=@{self._networks[node]}", f"--port={port}", "--drain-timeout=2s", SETTINGS_ENV)
                command = ("skein", "run", f"{variables['namespace']}/{service}", *flags, "--", *APPLICATION, port)
                cleanup.push_async_callback(asyncio.to_thread, self._host.start(f"{node}-{service}", *command).stop)
        until("the instances listen", lambda: not any(is_refused(backends.IP, int(it)) for it in ports))

    async def _watch(self, clients: Sequence[Client], result: Result) -> None:
        """Waits for late harm. A change that Skein reports and keeps is undone with the command in the report."""
        deadline = time.monotonic() + result.trial.case.watch
        while result.has_completed and time.monotonic() < deadline:
            await asyncio.sleep(3)
            if result.outcome == "completed":
                rollout = (await asyncio.to_thread(self._mesh.server().json, "rollout", "status"))["rollout"]
                undo = re.search(r"`skein (config rollback \d+)`", rollout["reason"])
                if undo and result.trial.case.is_bad:
                    await asyncio.to_thread(self._mesh.server().skein, *undo[1].split(), "--yes")
                if rollout["state"] == "reverted" or (undo and result.trial.case.is_bad):
                    result.outcome = "reverted"
                    result.evidence.append(rollout["reason"])
                    result.is_late = True
            elif any(it.harms for it in clients):
                return

    def _node(self, name: str, network: str) -> Node:
        flags = (*NODE_FLAGS, f"--service-range={network}.0/24", f"--service-socket=@{network}")
        flags += (f"--files-root={self._box.home}/www",)
        mesh, _, number = network.rpartition(".")
        return LoopbackNode(self._host, name, f"{mesh}.0.{number}", *flags, ports=DEFAULT_PORTS)

    def _clients(self, trial: Trial, variables: Variables) -> list[Client]:
        nodes, clients = self._mesh.nodes, []
        if trial.layout == "one-node":
            # n1 is the first leader, and n3 a follower or an agent.
            nodes = [nodes[0] if zlib.crc32(trial.case.name.encode()) % 2 else nodes[2]]
        for name, fields in trial.case.clients.items():
            spec = ClientSpec(**substitute({"port": "$port_web", **fields}, variables))
            targets = [it for it in nodes if it.name in spec.nodes]
            clients += [Client(name, spec, it, variables["namespace"], self._box.home) for it in targets]
        return clients

    def _set_up(self, config: Tree, change: Tree, variables: Variables) -> None:
        """Also removes the previous trial's config, and ends its roll-out if that is paused."""
        server, namespace = self._mesh.server(), variables["namespace"]
        if any(it.startswith("Plugin/") for it in config | change):
            for it in MODULES:
                server.skein("plugin", "add", f"{namespace}/{it}", self._box.home / f"{it}.wasm", "--all-now")
        server.skein(*APPLY, "--all-now", "--accept-impact", "--wait=60s", stdin=render(config, variables))

    def _acceptance(self, config: str, case: Case) -> list[str]:
        """Takes the ids from a dry run, as a user does."""
        if not case.accept:
            return ["--accept-impact"] if case.accepted else []
        impact = json.loads(self._mesh.server().skein(*APPLY, "--dry-run", "--output=json", stdin=config))["impact"]
        ids = [it["id"] for it in impact["rows"] + impact["access"] if it["id"]]
        return [f"--accept={it}" for it in ids if any(fnmatch(it, pattern) for pattern in case.accept)]

    def _submit(self, config: str, result: Result) -> None:
        flags = ["--output=json", *self._mesh.server().connection_flags()]
        if result.trial.mode == "unguarded":
            flags.append("--accept-impact")
        else:
            flags += ["--rollout", *self._acceptance(config, result.trial.case)]
        done = self._host.attempt("skein", *APPLY, *flags, stdin=config, seconds=COMMAND_SECONDS)
        report = json.loads(done.stdout or "{}")
        for row in (report.get("impact") or {}).get("rows", []):
            result.evidence.append(f"impact ({row['effect']}): {row['traffic']}: {row['outcome']} {row.get('id', '')}")
        for row in (report.get("impact") or {}).get("access", []):
            result.evidence.append(f"access: {row['subject']}: {row['text']} {row['id']}")
        if rollout := report.get("rollout"):
            result.outcome = rollout["state"]
            for stage in rollout["stages"]:
                if stage["state"] != "pending":
                    result.reached.update(stage["nodes"])
                    result.evidence.append(f"stage {','.join(stage['nodes'])} {stage['state']}: {stage['detail']}")
            result.evidence += filter(None, [rollout["reason"]])
            result.evidence += [f"not judged: {it}" for it in rollout.get("not_judged", ())]
        elif done.returncode == 0:
            result.outcome = "applied"
        else:
            # Invalid config is a mistake in the case, and must not count as a refusal.
            check(report.get("refused"), f"apply exited with {done.returncode}: {done.stdout}{done.stderr}")
            result.outcome = "refused"
        check((done.returncode == 0) == result.has_completed, f"{result.outcome} with exit code {done.returncode}")
        if result.outcome == "paused":
            self._mesh.server().skein("rollout", "abort")


async def _warm_up(clients: Sequence[Client], seconds: float) -> None:
    async def start(client: Client) -> None:
        if await client.succeeds_within(30):
            client.harms.clear()
            client.start()

    await asyncio.gather(*(start(it) for it in clients if it.spec.rate))
    for it in clients:
        check(not it.harms, f"{it.name}@{it.node} fails before the change: {it.harms[-1:]}")
    await asyncio.sleep(seconds)


async def _measure(clients: Sequence[Client], started: float, result: Result) -> None:
    healthy_at = time.monotonic()
    await asyncio.sleep(AFTERMATH_SECONDS.get(result.outcome, 2))
    patience = 0 if result.has_completed else RECOVERY_SECONDS
    recovered = await asyncio.gather(*(it.succeeds_within(patience) for it in clients))
    for client in clients:
        if harms := sorted(it for it in client.harms if it.sent_at >= started):
            result.harmed.add(client.node)
            if not client.spec.service:
                result.harmed_at_edge.add(client.node)
            healthy_at = max(healthy_at, harms[-1].sent_at)
            period = f"from {harms[0].sent_at - started:.1f} to {harms[-1].sent_at - started:.1f} s"
            result.evidence.append(f"{client.name}@{client.node}: {len(harms)} failed {period}: {harms[0].error}")
    if all(recovered):
        result.seconds = healthy_at - started
