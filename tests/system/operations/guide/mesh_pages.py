"""Stand-ins and checks for the pages that create, change and repair the mesh."""

from pathlib import Path

from harness.checks import check, check_equal, until
from world import Page, World

CLONE = "skein"
SLOW_BUILD = "it takes many minutes, and systemd.py installs what it builds"
WITNESS = "guide-check/before-recovery"


def this_build(world: World) -> Path:
    return world.box.home / "bin/skein"


def enter_clone(world: World) -> None:
    world.laptop.run("mkdir", "-p", CLONE)


def build_package(world: World) -> None:
    name = f"skein_{world.version_of(this_build(world))}_amd64.deb"
    world.build_package(world.laptop.home / CLONE / "target/packages" / name, this_build(world))


def check_no_node(world: World) -> None:
    check_equal("the laptop's unit", world.laptop.attempt("systemctl", "is-active", "skein").stdout, "inactive\n")


def check_uninstalled(world: World, *names: str) -> None:
    for name in names:
        left = world[name].root.attempt("ls", "-d", "/usr/bin/skein", "/etc/skein", "/var/lib/skein").stdout
        check_equal(f"what is left on {name}", left, "")
        check(world[name].attempt("id", "skein").returncode != 0, f"{name} still has the user skein")


def check_removed(world: World) -> None:
    world.wait_until_synced()
    check_uninstalled(world, "m4")


def check_recovered(world: World) -> None:
    world.wait_until_synced()
    check_equal("a key from before the recovery", world.laptop.skein("get", WITNESS).strip(), "kept")


def write_witness(world: World) -> None:
    world.laptop.skein("put", WITNESS, "kept")
    until("m1 has the key", lambda: world["m1"].root.skein("get", "--local", WITNESS))


PAGES = {
    "install.md": Page(
        prepare=enter_clone,
        not_run={"laptop$ packaging/build": SLOW_BUILD},
        after={"laptop$ packaging/build": build_package},
        verify=check_no_node,
        verify_undone=lambda world: check_uninstalled(world, "laptop"),
    ),
    "three-machines.md": Page(
        verify=World.wait_until_synced, verify_undone=lambda world: check_uninstalled(world, "m1", "m2", "m3")
    ),
    "machines.md": Page(builds_on=["routing.md"], verify=check_removed),
    "lost-quorum.md": Page(builds_on=["site.md"], prepare=write_witness, verify=check_recovered),
    "troubleshooting.md": Page(
        builds_on=["services.md"],
        fails=["m3$ sudo systemctl restart skein", "laptop$ skein doctor"],
        repeats=["laptop$ skein errors", "laptop$ skein services"],
    ),
}
