"""The trials in which an operator's command takes the place of the fault: a deploy, and the removal of a node.

HAProxy has neither command, so its trials do what an operator's script would.
"""

import asyncio
import csv
import http.client
import json
import signal
import time
from collections.abc import Callable

from configs import MONITOR_PORT, RUNTIME_API_PORT
from harness.client import request
from scenario import Scenario
from testbed import NEW_RELEASE, OLD_RELEASE, Testbed
from trial import PATIENCE, Trial, wait_until

# A command that takes longer is killed. An instance may drain for 30 s.
COMMAND_SECONDS = 120
# After a deploy, the time for an instance to return to its previous release and for its events to be recorded.
SETTLES_WITHIN = 5
# The seconds between sparse requests.
SPARSE_INTERVAL = 10
STATUSES = {"broken": 500, "missing": 404, "hangs": 0}


class Operation(Trial):
    async def command(self, *arguments: str) -> None:
        record = self.record
        record.injecting = record.injected = time.monotonic()
        process = self.bed.server.host.start("command", "skein", *arguments)
        await wait_until(lambda: process.poll() is not None, record.injected + COMMAND_SECONDS)
        record.exit_code = process.poll()
        record.repaired = record.back = time.monotonic()
        process.kill()


class Deploy(Operation):
    def __init__(self, bed: Testbed) -> None:
        super().__init__(bed)
        # Enough for the first of three instances to get 30 requests within `min_healthy_time`.
        self.requests_per_second = 1 / SPARSE_INTERVAL if self.scenario.traffic == "sparse" else 18

    async def _fault(self) -> None:
        it, bed, record = self.scenario, self.bed, self.record
        for backend in bed.backends:
            if it.release == "repair":
                await asyncio.to_thread(backend.install, OLD_RELEASE, 500)
            await asyncio.to_thread(backend.install, NEW_RELEASE, STATUSES.get(it.release, 200))
        self.is_sending = it.traffic != "idle"
        # The old release's own rate of errors must be known. A sparse request has just passed when the deploy begins.
        await asyncio.sleep(4 * SPARSE_INTERVAL if it.traffic == "sparse" else 15 if it.release == "repair" else 3)
        earlier = {event["id"] for event in await asyncio.to_thread(self._events)}
        await self._deploy()
        await asyncio.sleep(SETTLES_WITHIN)
        await self.clients.wait(self.clients.start_requests(45, self.patience))
        record.starts = [backend.starts() for backend in bed.backends]
        record.events = [event for event in await asyncio.to_thread(self._events) if event["id"] not in earlier]

    async def _deploy(self) -> None:
        await self.command("restart", "app")

    def _events(self) -> list[dict[str, object]]:
        return [it for it in self.bed.server.json("events")["events"] if "app" in json.dumps(it["subject"])]


class HaproxyDeploy(Deploy):
    async def _deploy(self) -> None:
        """Drains each instance, restarts it, and waits for its health check."""
        record = self.record
        record.injecting = record.injected = time.monotonic()
        for backend in self.bed.backends:
            name = backend.machine.name
            await self._call(f"set server web/{name} state drain")
            await self._await_stat(name, "scur", "0")
            await self._call(f"set server web/{name} state maint")
            backend.application.kill()
            await asyncio.to_thread(backend.start_instance)
            await self._call(f"set server web/{name} state ready")
            await self._await_stat(name, "status", "UP")
        record.repaired = record.back = time.monotonic()

    def _events(self) -> list[dict[str, object]]:
        return []

    async def _call(self, command: str) -> str:
        reader, writer = await asyncio.open_connection(self.bed.entry.address, RUNTIME_API_PORT)
        writer.write(f"{command}\n".encode())
        response = await reader.read()
        writer.close()
        return response.decode()

    async def _await_stat(self, server: str, column: str, value: str) -> None:
        async with asyncio.timeout(COMMAND_SECONDS):
            while True:
                rows = csv.DictReader((await self._call("show stat")).splitlines())
                if any(it["svname"] == server and it[column] == value for it in rows):
                    return
                await asyncio.sleep(0.1)


class Removal(Operation):
    async def _fault(self) -> None:
        it, (*others, node) = self.scenario, self.bed.nodes
        self.is_sending = True
        polls = asyncio.create_task(self._poll(node.is_ready))
        await asyncio.sleep(1.5)
        if it.removed == "frozen":
            node.process.send_signal(signal.SIGSTOP)
        await self.command("member", "remove", node.name)
        node.process.send_signal(signal.SIGCONT)
        await asyncio.sleep(it.seconds)
        # A supervisor starts it again with the same command, which is not a rejoin.
        self.is_sending = False
        await asyncio.sleep(1)
        node.kill()
        node.start()
        await asyncio.sleep(6)
        polls.cancel()
        if it.rejoins:
            await self._rejoin()
        self.record.unready_others = [other.name for other in others if not await asyncio.to_thread(other.is_ready)]

    async def _rejoin(self) -> None:
        """Sends requests from the moment at which a load balancer would."""
        record, node = self.record, self.bed.nodes[-1]
        token = await asyncio.to_thread(self.bed.server.token, "agent")
        # A second kill so soon after a change would quarantine that version of the config.
        await asyncio.to_thread(node.stop)
        record.rejoining = time.monotonic()
        node.start("join", "--rejoin", token)
        while time.monotonic() < record.rejoining + PATIENCE:
            if await asyncio.to_thread(node.is_ready):
                record.rejoined, self.is_sending = time.monotonic(), True
                await asyncio.gather(self.clients.wait(self.clients.start_requests(45, PATIENCE)), asyncio.sleep(5))
                return
            await asyncio.sleep(0.1)

    async def _poll(self, is_ready: Callable[[], bool]) -> None:
        """Does what a load balancer in front of the node would."""
        while True:
            start = time.monotonic()
            self.record.readiness[start] = await asyncio.to_thread(is_ready)
            await asyncio.sleep(0.1)


class HaproxyRemoval(Removal):
    async def _fault(self) -> None:
        """A soft stop, during whose `grace` the monitor URI fails."""
        self.is_sending = True
        polls = asyncio.create_task(self._poll(self._is_ready))
        await asyncio.sleep(1.5)
        self.record.injected = self.record.repaired = self.record.back = time.monotonic()
        self.bed.haproxy.send_signal(signal.SIGUSR1)
        await asyncio.sleep(self.scenario.seconds)
        polls.cancel()

    def _is_ready(self) -> bool:
        try:
            return request(f"http://{self.bed.entry.address}:{MONITOR_PORT}/ready").status == 200
        except (OSError, http.client.HTTPException):
            return False


def trial_of(it: Scenario) -> type[Trial]:
    if it.proxy == "haproxy":
        return {"deploy": HaproxyDeploy, "remove": HaproxyRemoval}.get(it.fault, Trial)
    return {"deploy": Deploy, "remove": Removal}.get(it.fault, Trial)
