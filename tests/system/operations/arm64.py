#!/usr/bin/env python3
# tier: long
# area: operations compat
# summary: The arm64 packages run the manual's three nodes under qemu-user, and open data directories from x86
# needs: cargo micromamba ip unshare curl dpkg-deb qemu-aarch64=apt:qemu-user
# needs: aarch64-linux-gnu-strip=apt:binutils-aarch64-linux-gnu
# needs: /usr/aarch64-linux-gnu/lib/libgcc_s.so.1=apt:libgcc-s1-arm64-cross
# takes: 40m
# timeout: 150m
# alone: emulated nodes are slow
"""Builds the packages, unless $SKEIN_ARM64_BINARY names the binary to package."""

import itertools
import json
import os
import subprocess

from harness.checks import check_equal, passed
from harness.isolation import is_isolated
from harness.paths import ROOT
from harness.sandbox import Sandbox, sandbox
from harness.terminal import Step, Terminal, read_steps

STOP = "kill $(jobs -p); wait\n"
SECONDS = 180


def unpack(box: Sandbox, deb: str, tarball: str, image: str) -> None:
    """Makes arm64/skein run the tarball's binary, with the image's libraries."""
    check_equal("the package's architecture", box.run("dpkg-deb", "--field", deb, "Architecture").strip(), "arm64")
    box.run("sh", "-c", 'cd "${1%/*}" && sha256sum --check --ignore-missing SHA256SUMS', "sh", deb)
    box.run("mkdir", "package", "tarball", "layout", "image", "arm64")
    box.run("dpkg-deb", "--extract", deb, "package")
    box.run("tar", "-xf", tarball, "--strip-components=1", "-C", "tarball")
    box.run("tar", "-xf", image, "-C", "layout")
    [manifest] = json.loads((box.home / "layout/manifest.json").read_text())
    config = json.loads((box.home / "layout" / manifest["Config"]).read_text())
    check_equal("the image's architecture", config["architecture"], "arm64")
    box.run("tar", "-xf", f"layout/{manifest['Layers'][0]}", "--ignore-zeros", "-C", "image")
    for other, file in itertools.product(("package", "image"), ("bin/skein", "share/doc/skein/third-party/crates.txt")):
        box.run("cmp", f"tarball/{file}", f"{other}/usr/{file}")
    command = f'exec qemu-aarch64 -L {box.home}/image {box.home}/tarball/bin/skein "$@"'
    box.write("arm64/skein", f"#!/bin/sh\n{command}\n").chmod(0o755)


def main(box: Sandbox, packages: list[str]) -> None:
    unpack(box, *packages)
    # The page's last step stops the nodes.
    start, *steps, _ = read_steps("docs/start/three-nodes.md", 4)
    write = Step("skein put mesh/state alive >/dev/null && skein get mesh/state\n", "alive\n")
    on_arm64 = f"PATH={box.home}/arm64:$PATH; hash -r\n"

    terminal = Terminal(box, SECONDS)
    terminal.follow([Step(f"{on_arm64}mkdir new; cd new\n"), start, *steps, write, Step(STOP)])
    passed("the manual's three nodes survive their leader on arm64")

    # The loop that starts the nodes, and the line that selects one.
    restart = start.commands[start.commands.index("for i in") : start.commands.index("timeout ")]
    terminal = Terminal(box, SECONDS)
    terminal.follow([Step("mkdir old; cd old\n"), start, *steps, write, Step("skein snapshot save x86.skein\n")])
    terminal.follow([Step(STOP), Step("skein snapshot status x86.skein -o json >x86.json\n"), Step(on_arm64 + restart)])
    route = Step("curl -s http://127.0.0.21:8000/version\n", "one\n")
    terminal.follow([Step("skein get mesh/state\n", "alive\n"), route])
    terminal.follow([Step("skein snapshot status x86.skein -o json | cmp - x86.json\n"), write, Step(STOP)])
    passed("arm64 opens the data directories and a backup from x86")


if __name__ == "__main__":
    if not is_isolated():
        build = [ROOT / "packaging/build", os.environ.get("SKEIN_ARM64_BINARY", "--arm64")]
        os.environ["SKEIN_PACKAGES"] = subprocess.run(build, stdout=subprocess.PIPE, text=True, check=True).stdout
    with sandbox(isolated=True) as box:
        main(box, os.environ["SKEIN_PACKAGES"].splitlines())
