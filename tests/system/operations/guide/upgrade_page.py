"""Stand-ins and checks for the page about upgrades, which moves between the latest release and this build.

The earlier pages need this build. So the mesh reaches the release by the page's own section "Undo".
"""

import os
import shutil
import subprocess
from pathlib import Path

from harness.checks import check_equal, eventually, until
from harness.paths import ROOT
from mesh_pages import SLOW_BUILD, build_package, this_build
from site_pages import VISITORS
from store_pages import check_billing, check_mailer
from world import Page, World

OLD_PACKAGE = "skein-old.deb"


def find_release() -> None:
    """Sets the variable that the isolated check inherits."""
    os.environ["SKEIN_PREVIOUS"] = subprocess.check_output([ROOT / "tests/compat/release"], text=True).strip()


def release(world: World) -> Path:
    return world.box.home / "release/skein"


def package_release(world: World) -> None:
    """Copies the binary, because the machines' users may be unable to read it where it is."""
    release(world).parent.mkdir()
    shutil.copy(os.environ["SKEIN_PREVIOUS"], release(world))
    world.build_package(world.laptop.home / OLD_PACKAGE, release(world))


def reset_files(world: World) -> None:
    """Gives the laptop the files of a reader who has only ever installed the release."""
    world.laptop.run("mv", OLD_PACKAGE, "skein.deb")
    world.laptop.run("rm", "-f", "before-upgrade.skein")


def check_runs(world: World, program: Path) -> None:
    version = world.version_of(program)
    for machine in (*world.servers, world.laptop):
        check_equal(f"the command on {machine.name}", machine.skein("--version").split()[1], version)

    def has_settled() -> bool:
        status = world.laptop.json("status")
        check_equal("the nodes' versions", [it["version"] for it in status["nodes"]], [version] * len(world.servers))
        check_equal("the cluster version", status["cluster_version"], version.rpartition(".")[0])
        return not status["downgrade"]

    eventually(f"the nodes and the mesh are at {version}", has_settled)
    world.wait_until_synced()


def check_downgraded(world: World) -> None:
    check_runs(world, release(world))
    check_equal("a key that this build wrote", world.laptop.skein("get", "billing/retries").strip(), "5")


def use_new_features(world: World) -> None:
    """Applies the config that "Undo" has removed."""
    check_runs(world, this_build(world))
    [listener] = [it for it in world.laptop.run("cat", "site.yaml").split("---\n") if "redirect_to_https" in it]
    world.laptop.skein("apply", "-f", "billing-policy.yaml", "-f", "mailer.yaml", "-f", "-", "--wait", stdin=listener)
    check_billing(world)
    until("the mailer reads its keys again", lambda: check_mailer(world) or True)


PAGES = {
    "upgrade.md": Page(
        builds_on=["site.md", "keys.md", "from-code.md"],
        prepare=package_release,
        starts_undone=True,
        not_run={"laptop$ git pull": "the machines reach no repository", "laptop$ packaging/build": SLOW_BUILD},
        before={"laptop$ skein snapshot save": reset_files, "laptop$ for machine in": VISITORS.start},
        after={
            "laptop$ packaging/build": build_package,
            "m1$ sudo systemctl restart skein": VISITORS.finish,
            "laptop$ skein status": use_new_features,
        },
        verify=lambda world: check_runs(world, this_build(world)),
        verify_undone=check_downgraded,
    ),
}
