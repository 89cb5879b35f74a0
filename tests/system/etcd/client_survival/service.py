"""The client `http`: the manual's programs follow a Service's keys on an agent."""

from harness.checks import check, check_equal
from harness.followers import PROGRAMS, printed_configs, start_follower, wait_for_config
from harness.hosts import Process
from harness.machines import Machine
from harness.nodes import Node
from stores import Skein

AGENT_NUMBER = 19
KEY = "/skein/keys/default/app/db/step"
PUT = 'curl -sS --fail-with-body -X PUT -d "$0" "$SKEIN_KEYS_URL/db/step"'


class Service:
    def __init__(self, store: Skein) -> None:
        self.store, self.step = store, 0
        self.agent = Node(Machine(store.bridge, AGENT_NUMBER, "agent"), "--workers=1")
        self.followers: list[Process] = []

    def start(self) -> None:
        server = self.store.servers[0]
        self.agent.start("join", server.token("agent")).wait_until_ready()
        server.apply("{ kind: Service, name: app, keys: true, nodes: all }", "--wait")
        self.followers = [start_follower(self.agent.host, language, "app") for language in PROGRAMS]

    def change_config(self) -> None:
        """Writes once through the agent, without a retry, and waits for every program."""
        self.step += 1
        self.agent.host.skein("run", "app", "--", "sh", "-c", PUT, self.step)
        for follower in self.followers:
            wait_for_config(follower, {"db": {"step": str(self.step)}})

    def finish(self) -> None:
        self.change_config()
        check_equal("the applied writes", self.store.read(KEY)[KEY]["version"], self.step)
        expected = [{"db": {"step": str(it + 1)}} for it in range(self.step)]
        for follower in self.followers:
            check(follower.poll() is None, f"{follower.name} exited with {follower.returncode}")
            check_equal(f"the configs of {follower.name}", [it for it in printed_configs(follower) if it], expected)
            errors = follower.log().count("cannot read the config")
            print(f"{follower.name} printed all {self.step} configs in order, and logged {errors} errors", flush=True)
