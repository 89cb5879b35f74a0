"""The trials in which an operator's command takes the place of the fault: a deploy, and the removal of a node."""

import asyncio
import json
import signal
import time

from harness.nodes import Node
from testbed import NEW_RELEASE, OLD_RELEASE
from trial import Trial, wait_until

# A command that takes longer is killed. An instance may drain for 30 s.
COMMAND_SECONDS = 120
# After a deploy, the time for an instance to return to its previous release and for its events to be recorded.
SETTLES_WITHIN = 5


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
    # Enough for the first of three instances to get 30 requests within `min_healthy_time`.
    requests_per_second = 18

    async def _fault(self) -> None:
        it, bed, record = self.scenario, self.bed, self.record
        for backend in bed.backends:
            if it.release == "repair":
                await asyncio.to_thread(backend.install, OLD_RELEASE, 500)
            await asyncio.to_thread(backend.install, NEW_RELEASE, {"broken": 500, "missing": 404}.get(it.release, 200))
        self.is_sending = it.traffic != "idle"
        # The old release's own rate of errors must be known.
        await asyncio.sleep(15 if it.release == "repair" else 3)
        earlier = {event["id"] for event in await asyncio.to_thread(self._events)}
        await self.command("restart", "app")
        await asyncio.sleep(SETTLES_WITHIN)
        await self.clients.wait(self.clients.start_requests(45, self.patience))
        record.starts = [backend.starts() for backend in bed.backends]
        record.events = [event for event in await asyncio.to_thread(self._events) if event["id"] not in earlier]

    def _events(self) -> list[dict[str, object]]:
        return [it for it in self.bed.server.json("events")["events"] if "app" in json.dumps(it["subject"])]


class Removal(Operation):
    async def _fault(self) -> None:
        it, (*others, node) = self.scenario, self.bed.nodes
        self.is_sending = True
        polls = asyncio.create_task(self._poll(node))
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
        self.record.unready_others = [other.name for other in others if not await asyncio.to_thread(other.is_ready)]

    async def _poll(self, node: Node) -> None:
        """Does what a load balancer in front of the node would."""
        while True:
            start = time.monotonic()
            self.record.readiness[start] = await asyncio.to_thread(node.is_ready)
            await asyncio.sleep(0.1)
