"""Stand-ins and checks for the pages that create, change and repair the mesh."""

from harness.checks import check, check_equal
from world import Page, World

CLONE = "skein"


def version(world: World) -> str:
    return world.box.skein("--version").split()[1]


def enter_clone(world: World) -> None:
    world.laptop.run("mkdir", "-p", CLONE)


def build_package(world: World) -> None:
    world.build_package(world.laptop.home / CLONE / "target/packages", version(world))


def check_no_node(world: World) -> None:
    check_equal("the laptop's unit", world.laptop.attempt("systemctl", "is-active", "skein").stdout, "inactive\n")


def check_uninstalled(world: World, *names: str) -> None:
    for name in names:
        left = world[name].root.attempt("ls", "-d", "/usr/bin/skein", "/etc/skein", "/var/lib/skein").stdout
        check_equal(f"what is left on {name}", left, "")
        check(world[name].attempt("id", "skein").returncode != 0, f"{name} still has the user skein")


PAGES = {
    "install.md": Page(
        prepare=enter_clone,
        not_run={"laptop$ packaging/build": "it takes many minutes, and systemd.py installs what it builds"},
        after={"laptop$ packaging/build": build_package},
        verify=check_no_node,
        verify_undone=lambda world: check_uninstalled(world, "laptop"),
    ),
    "three-machines.md": Page(
        verify=World.wait_until_synced, verify_undone=lambda world: check_uninstalled(world, "m1", "m2", "m3")
    ),
}
