"""The further fault that is present while the operator works, and its repair as the manual describes it."""

import contextlib
import shutil
import time

from harness.checks import check
from harness.disks import Disk
from harness.mounts import hung
from testbed import Server, Testbed


class Fault:
    """No fault. A subclass never harms the watched server alone, and never costs the quorum by itself."""

    # Whether a gate may stay shut until the repair.
    may_shut_gates = False

    def __init__(self, bed: Testbed) -> None:
        self.bed = bed

    def prepare(self) -> None:
        """Runs before the servers first start."""

    def inject(self, victim: Server, watched: Server) -> None:
        self.victim = victim

    def before_step(self, server: Server) -> None:
        """Runs just before the operator turns to `server`."""

    def repair(self) -> None:
        pass

    def is_victim_a_member(self) -> bool:
        return self.victim in self.bed.servers


class DeletedLog(Fault):
    """A clean-up job deletes wal/ under a running server."""

    may_shut_gates = True

    def inject(self, victim: Server, watched: Server) -> None:
        super().inject(victim, watched)
        self.delete()
        self.run = victim.runs[-1]
        self.run.log_deleted = time.time()

    def delete(self) -> None:
        shutil.rmtree(self.victim.node.data_dir / "wal")

    def repair(self) -> None:
        if self.is_victim_a_member() and self.victim.runs[-1] is self.run:
            self.victim.stop()
            self.victim.start()


class DeletedDirectory(DeletedLog):
    """The same for the whole data directory, with the server's credentials."""

    def delete(self) -> None:
        # The server may create a file meanwhile.
        shutil.rmtree(self.victim.node.data_dir, ignore_errors=True)

    def repair(self) -> None:
        if self.is_victim_a_member():
            self.bed.reimage(self.victim)


class BlockedClientPorts(Fault):
    """A firewall drops TCP 2379 on two servers."""

    may_shut_gates = True
    RULES = """table inet firewall {
        chain input {
            type filter hook input priority 0
            iifname eth0 tcp dport 2379 drop
        }
    }
    """

    def inject(self, victim: Server, watched: Server) -> None:
        self.blocked = [it for it in self.bed.servers if it is not watched]
        for server in self.blocked:
            server.machine.run("nft", "-f", "-", stdin=self.RULES)
            server.is_firewalled = True

    def repair(self) -> None:
        for server in self.blocked:
            server.is_firewalled = False
            server.machine.run("nft", "delete", "table", "inet", "firewall")


class DeadMachine(Fault):
    """A machine loses power for good."""

    may_shut_gates = True

    def inject(self, victim: Server, watched: Server) -> None:
        super().inject(victim, watched)
        victim.power_off()
        victim.defect = "its machine is dead"

    def repair(self) -> None:
        if self.is_victim_a_member():
            self.victim.defect = ""
            self.bed.reimage(self.victim)


class HungDisk(Fault):
    """A server's fsyncs never return."""

    may_shut_gates = True

    def prepare(self) -> None:
        self.disks = {it: Disk(self.bed.box, it.name) for it in self.bed.servers}
        for server, disk in self.disks.items():
            disk.attach(server.node)

    def inject(self, victim: Server, watched: Server) -> None:
        super().inject(victim, watched)
        self.hang = contextlib.ExitStack()
        self.hang.enter_context(self.disks[victim].hung())
        victim.defect = "its disk hangs"

    def before_step(self, server: Server) -> None:
        # Neither a stop nor a start can finish on this disk.
        if server is self.victim:
            self.repair()

    def repair(self) -> None:
        self.victim.defect = ""
        self.hang.close()


class Crashes(Fault):
    """The OOM killer ends a server just before the operator asks whether another can stop."""

    def before_step(self, server: Server) -> None:
        if server is not self.victim and self.is_victim_a_member():
            self.victim.crash()


class HungBackupMount(Fault):
    """The network mount with every server's --snapshot-dir stops responding."""

    def prepare(self) -> None:
        for server in self.bed.servers:
            (server.machine.home / "backups").mkdir()
            server.node.flags.append(f"--snapshot-dir={server.machine.home / 'backups'}")

    def inject(self, victim: Server, watched: Server) -> None:
        self.mounts = contextlib.ExitStack()
        self.bed.box.cleanup.callback(self.repair)
        self.mounts.enter_context(hung(*(it.machine.home / "backups" for it in self.bed.servers)))

    def repair(self) -> None:
        self.mounts.close()


class SmallMachines(Fault):
    """Every machine has 2 GB of memory, which must shut no gate."""

    def prepare(self) -> None:
        self.bed.box.replace_file("/proc/meminfo", "MemTotal: 1950000 kB\nMemAvailable: 1500000 kB\n")


class RefusedWrites(Fault):
    """An application's writes exceed its KeyPolicy, which must shut no gate."""

    def inject(self, victim: Server, watched: Server) -> None:
        policy = "{kind: KeyPolicy, name: small, prefix: small/, max_size: 1KiB}"
        self.bed.box.skein("apply", "-f", "-", "--wait=60s", "--timeout=60s", stdin=policy)

    def before_step(self, server: Server) -> None:
        for _ in range(8):
            done = self.bed.box.attempt("skein", "put", "small/key", "x" * 2048)
            check(done.returncode != 0, "the KeyPolicy refuses no write")


FAULTS: dict[str, type[Fault]] = {
    "none": Fault,
    "deleted-log": DeletedLog,
    "deleted-directory": DeletedDirectory,
    "blocked-client-ports": BlockedClientPorts,
    "dead-machine": DeadMachine,
    "hung-disk": HungDisk,
    "crashes": Crashes,
    "hung-backup-mount": HungBackupMount,
    "small-machines": SmallMachines,
    "refused-writes": RefusedWrites,
}
