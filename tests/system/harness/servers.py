"""Machines with system directories of their own, on which an ordinary user works with sudo."""

from collections.abc import Mapping

from .hosts import Host
from .machines import Bridge, Machine

USER = "reader"
# The overlays keep every change to these directories within the machine.
SET_UP = f"""
for directory in /etc /home /opt /root /srv /usr /var; do
  layers=$1$directory
  mkdir -p $layers/upper $layers/work
  chmod --reference=$directory $layers/upper
  mount -t overlay overlay -o lowerdir=$directory,upperdir=$layers/upper,workdir=$layers/work $directory
done
mount -t tmpfs -o mode=755 tmpfs /run
useradd --no-log-init --user-group --home-dir "$PWD" --no-create-home --shell /bin/bash {USER}
chown {USER} .
printf 'Defaults secure_path="%s"\\n{USER} ALL=(ALL) NOPASSWD: ALL\\n' "$PATH" >/etc/sudoers
rm -f /etc/hosts
echo "$2" >/etc/hosts
echo created
exec sleep infinity
"""


class Server(Machine):
    """Runs commands as USER, who may use sudo. `root` runs them as root. `hosts` has the address of each host name."""

    def __init__(
        self, bridge: Bridge, number: int, name: str = "", hosts: Mapping[str, str] | None = None, path: str = ""
    ) -> None:
        super().__init__(bridge, number, name)
        if path:
            self.environment["PATH"] = path
        addresses = {"localhost": "127.0.0.1", self.name: "127.0.0.1", **(hosts or {})}
        lines = "\n".join(f"{address} {host}" for host, address in addresses.items())
        disk = bridge.box.home / f"{self.name}-disk"
        self.holder = self.start("mounts", "unshare", "--mount", "sh", "-ec", SET_UP, "sh", disk, lines)
        self.holder.wait_for("created")
        self.enter += ("nsenter", f"--target={self.holder.pid}", "--mount", "--wd")
        self.root = Host(self.name, self.home, self.environment)
        self.root.enter, self.root.address, self.root.processes = self.enter, self.address, self.processes
        self.enter += ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--init-groups")

    def install(self, path: str, text: str, mode: str = "644") -> None:
        """Writes a file that root owns. It replaces a link, instead of following it."""
        self.root.run("install", "-D", "-m", mode, "/dev/fd/0", path, stdin=text)
