"""Forming a mesh, and asking it about itself."""

from collections.abc import Sequence

from .addresses import loopback_block
from .checks import Failure, until
from .hosts import Host
from .nodes import LoopbackNode, Node


class Mesh:
    """Servers and agents. `init` or `bootstrap` starts them."""

    def __init__(self, servers: Sequence[Node], agents: Sequence[Node] = ()) -> None:
        self.servers, self.agents = list(servers), list(agents)

    @property
    def nodes(self) -> list[Node]:
        return self.servers + self.agents

    def init(self, *init_flags: object) -> "Mesh":
        """Forms a mesh with the built-in CA, by `skein init` and `skein join`."""
        first, *others = self.servers
        token = first.start("init", *init_flags).printed_token()
        for server in others:
            server.start("join", token)
        self.wait_for_voters()
        for agent in self.agents:
            agent.start("join", first.token("agent"))
        return self.wait_until_ready()

    def bootstrap(self) -> "Mesh":
        """Forms a plaintext mesh of the servers, by `skein node`."""
        seeds = [f"--bootstrap-expect={len(self.servers)}", f"--join={','.join(self.addresses('gossip'))}"]
        for server in self.servers:
            server.start("node", *(seeds if len(self.servers) > 1 else []))
        self.wait_until_ready()
        self.wait_for_voters()
        return self

    def wait_until_ready(self) -> "Mesh":
        for node in self.nodes:
            node.wait_until_ready()
        return self

    def wait_for_voters(self) -> None:
        def votes() -> list[bool]:
            return [member["role"] != "learner" for member in self.server().json("members")["members"]]

        until("all servers vote", lambda: votes() == [True] * len(self.servers))

    def wait_until_synced(self) -> None:
        until("all nodes have the config", lambda: self.states() == {it.name: "SYNCED" for it in self.nodes})

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.is_running()]

    def server(self) -> Node:
        """A running server, for client commands."""
        for server in self.servers:
            if server.is_running():
                return server
        raise Failure("no server is running")

    def leader(self) -> Node:
        """Waits until a running server leads."""
        running = {node.name: node for node in self.running()}
        return until("a running server leads", lambda: running.get(self.server().json("status")["leader"]))

    def states(self) -> dict[str, str]:
        return {node["name"]: node["state"] for node in self.server().json("status")["nodes"]}

    def addresses(self, port: str) -> list[str]:
        return [server.address(port) for server in self.servers]


def loopback_nodes(host: Host, count: int, *flags: object) -> list[Node]:
    """The nodes n1, n2 and so on, not yet started. Each has one worker and an address of its own."""
    block = loopback_block()
    return [LoopbackNode(host, f"n{n}", f"{block}.{n}", "--workers=1", *flags) for n in range(1, count + 1)]


def single_node(host: Host, *flags: object) -> Node:
    """Starts a plaintext mesh of one node on 127.0.0.1."""
    return Mesh([LoopbackNode(host, "n1", "127.0.0.1", *flags)]).bootstrap().leader()
