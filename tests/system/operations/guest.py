"""A Debian virtual machine with systemd. It is emulated, so it needs no KVM."""

import fcntl
import platform
import shlex
import shutil
import subprocess
import zlib
from pathlib import Path
from typing import Any

from harness.checks import Fatal, skip, until
from harness.hosts import Host
from harness.machines import Bridge
from harness.paths import ROOT, SKEIN, TARGET

SUITE = "bookworm"
PACKAGES = "systemd,systemd-sysv,udev,dbus,linux-image-cloud-amd64,openssh-server,sudo"
SKEIN_DEPENDS = ("nftables", "iproute2")
# policy-rc.d keeps the packages from starting their daemons on this machine.
ADD_PACKAGES = """
cp --archive {base}/. "$root"
cp /etc/hosts /etc/resolv.conf "$root/etc"
printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin "$root/usr/sbin/policy-rc.d"
mount -t proc -o ro proc "$root/proc"
chroot "$root" apt-get update
DEBIAN_FRONTEND=noninteractive chroot "$root" apt-get install --yes --no-install-recommends \\
  -o Dpkg::Options::=--force-unsafe-io {packages}
rm "$root/usr/sbin/policy-rc.d"
"""
CACHE = TARGET / "systemd-guest"
# With fixed addresses, QEMU translates a program once instead of for each process.
KERNEL_ARGUMENTS = "root=/dev/vda rw console=ttyS0 quiet net.ifnames=0 mitigations=off norandmaps cryptomgr.notests"
# Emulation on a busy machine is very slow.
GUEST_SECONDS = 600


def bootstrap(*packages: str) -> Path:
    """Returns the root directory of a guest that also has `packages`, which it downloads the first time."""
    if platform.machine() != "x86_64":
        skip("the guest runs only x86-64 binaries")
    base = cached(PACKAGES, f'debootstrap --variant=minbase --include={PACKAGES} {SUITE} "$root"')
    added = " ".join((*SKEIN_DEPENDS, *packages))
    return cached(f"{PACKAGES} {added}", ADD_PACKAGES.format(base=shlex.quote(str(base)), packages=added))


def cached(key: str, script: str) -> Path:
    """Returns a directory that `script` has filled as $root."""
    root = CACHE / f"{SUITE}-{zlib.crc32(key.encode()):08x}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with root.with_suffix(".lock").open("w") as lock:
        # Two checks build on the same base.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            partial = root.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir(parents=True)
            # In its own mount namespace, an interrupted script leaves no /proc mounted.
            subprocess.run(["unshare", "--mount", "env", f"root={partial}", "sh", "-ec", script], check=True)
            partial.rename(root)
    return root


def build_packages(box: Host) -> list[Path]:
    """The Debian package, the tarball and the image."""
    paths = box.run(ROOT / "packaging/build", SKEIN, env={"CARGO_TARGET_DIR": str(box.home)}, seconds=GUEST_SECONDS)
    return [Path(it) for it in paths.splitlines()]


class Guest(Host):
    """Boots from a copy of `root`, and reaches only the bridge. `run` and `attempt` run commands in it, as root."""

    def __init__(self, bridge: Bridge, root: Path) -> None:
        box = self.box = bridge.box
        super().__init__("guest", box.home / "guest", box.environment)
        self.address = f"{bridge.subnet}.1"
        box.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.home / "key")
        self._make_disk(root, bridge.gateway)
        box.ip("tuntap add tap0 mode tap")
        box.ip(f"link set tap0 master {Bridge.DEVICE} up")
        self.qemu = box.start(
            "qemu",
            *"qemu-system-x86_64 -accel tcg -cpu Westmere -m 2048 -nodefaults -display none".split(),
            *("-serial", "file:console.log", "-device", "virtio-rng-pci"),
            *("-kernel", root / "vmlinuz", "-initrd", root / "initrd.img"),
            *("-append", KERNEL_ARGUMENTS),
            *("-drive", "file=disk.img,format=raw,if=virtio,cache=unsafe"),
            *("-nic", "tap,ifname=tap0,script=no,downscript=no,model=virtio-net-pci"),
        )
        self.write(
            "ssh-config",
            f"HostName {self.address}\nUser root\nIdentityFile key\nBatchMode yes\nLogLevel error\n"
            "UserKnownHostsFile known-hosts\nStrictHostKeyChecking accept-new\nKexAlgorithms curve25519-sha256\n"
            "ControlMaster auto\nControlPath ssh-socket\nControlPersist yes\n"
            "ConnectTimeout 60\nServerAliveInterval 5\nServerAliveCountMax 24\n",
        )
        self.enter = ("ssh", "-F", "ssh-config", self.name)
        self._wait_for_boot()

    def attempt(self, *command: object, **options: Any) -> subprocess.CompletedProcess[str]:
        if self.qemu.poll() is not None:
            raise Fatal(f"QEMU exited with {self.qemu.returncode}")
        return super().attempt(shlex.join(map(str, command)), **{"seconds": GUEST_SECONDS, **options})

    def shell(self, script: str, **options: Any) -> str:
        return self.run("sh", "-ec", script, **options)

    def upload(self, source: Path, target: str) -> None:
        self.run("mkdir", "-p", Path(target).parent)
        with source.open("rb") as file:
            subprocess.run([*self.enter, f"cat >{shlex.quote(target)}"], cwd=self.home, stdin=file, check=True)

    def reboot(self) -> None:
        previous = self._boot_id()
        # The connection may close before the command returns.
        self.attempt("systemctl", "reboot")
        self._wait_for_boot(previous)

    def _boot_id(self) -> str:
        return self.run("cat", "/proc/sys/kernel/random/boot_id")

    def _wait_for_boot(self, previous: str = "") -> None:
        until("the guest has booted", lambda: self._boot_id() != previous, GUEST_SECONDS)

    def _make_disk(self, root: Path, gateway: str) -> None:
        copy = self.box.home / "guest-root"
        self.box.run("cp", "--archive", root, copy, seconds=GUEST_SECONDS)
        network = f"[Match]\nName=eth0\n[Network]\nAddress={self.address}/24\nGateway={gateway}\nIPv6AcceptRA=no\n"
        for downloads in ("var/cache/apt", "var/lib/apt/lists"):
            self.box.run("find", copy / downloads, "-type", "f", "-delete")
        files = {
            "root/.ssh/authorized_keys": (self.home / "key.pub").read_text(),
            "etc/hostname": f"{self.name}\n",
            "etc/hosts": f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n",
            "etc/systemd/network/eth0.network": network,
            # Without a server here, container engines fall back to public ones.
            "etc/resolv.conf": f"nameserver {gateway}\n",
            "etc/apt/sources.list": "",
            # The default of 5 s can expire under emulation.
            "etc/environment": "SKEIN_TIMEOUT=120s\n",
            "etc/sudoers.d/skein": "Defaults env_keep += SKEIN_TIMEOUT\n",
        }
        for name, text in files.items():
            (copy / name).parent.mkdir(exist_ok=True)
            (copy / name).unlink(missing_ok=True)
            (copy / name).write_text(text)
        self.box.run("chroot", copy, "systemctl", "enable", "systemd-networkd")
        # Debian's own timers would compete with the check for the emulated CPU.
        timers = [it.name for it in (copy / "lib/systemd/system").glob("*.timer")]
        self.box.run("chroot", copy, "systemctl", "mask", *timers, "getty.target", "e2scrub_reap")
        self.box.run("mke2fs", "-q", "-t", "ext4", "-d", copy, "disk.img", "6G", seconds=GUEST_SECONDS)
        self.box.cleanup.callback((self.box.home / "disk.img").unlink)
        shutil.rmtree(copy)
