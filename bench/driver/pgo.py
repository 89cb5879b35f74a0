"""Profile-guided optimisation: a build that counts, the training, and a build by those counts.

Owns the flags and `target/pgo`. Never decides what is trained.
"""

import os
import pathlib
import re
import shutil
import subprocess
import tempfile

from . import tools, training
from .process import BenchError
from .run import Run

FOLDER = tools.ROOT / "target" / "pgo"


def build():
    """The folder with `skein` and `bench`."""
    rustc = _rustc("-vV")
    host = re.search(r"^host: (\S+)", rustc, re.M).group(1)
    profdata = _profdata(host, re.search(r"^LLVM version: (\d+)", rustc, re.M).group(1))
    # Before the builds, which are long.
    for name in ("nginx", "h2load", "wrk"):
        tools.Tools(None, None).need(name)
    profile = FOLDER / "skein.profdata"
    with tempfile.TemporaryDirectory(prefix="skein-pgo-") as name:
        folder = pathlib.Path(name)
        folder.chmod(0o755)
        built = _cargo(host, "-Cprofile-generate")
        # Each program adds its counts to a file of its own. Those of the load say nothing about a node.
        os.environ["LLVM_PROFILE_FILE"] = str(folder / "%m.profraw")
        subprocess.run([built / "skein", "--version"], capture_output=True, check=True)
        [counts] = folder.glob("*.profraw")
        training.exercise(Run((built / "skein", built / "bench"), folder))
        subprocess.run([profdata, "merge", "-o", profile, counts], check=True)
    built = _cargo(host, f"-Cprofile-use={profile}")
    for program in ("skein", "bench"):
        shutil.copy(built / program, FOLDER)
    return FOLDER


def _cargo(host, flag):
    """Builds both programs with this flag of rustc; their folder. With a named target, build scripts are spared it."""
    flags = "\x1f".join([*os.environ.get("RUSTFLAGS", "").split(), flag])
    subprocess.run(["cargo", "build", "--locked", "--profile", "dist", "-p", "skein", "-p", "bench",
                    "--target", host, "--target-dir", FOLDER],
                   cwd=tools.ROOT, env={**os.environ, "CARGO_ENCODED_RUSTFLAGS": flags}, check=True)
    return FOLDER / host / "dist"


def _profdata(host, version):
    """The program that merges counts. Their format changes with LLVM's version."""
    rustups = pathlib.Path(_rustc("--print", "sysroot").strip(), "lib/rustlib", host, "bin/llvm-profdata")
    found = shutil.which(rustups) or shutil.which(f"llvm-profdata-{version}")
    if found is None:
        raise BenchError(f"llvm-profdata {version} is missing; to have it: rustup component add llvm-tools, "
                         f"or apt-get install -y llvm-{version}")
    return found


def _rustc(*arguments):
    return subprocess.run(["rustc", *arguments], cwd=tools.ROOT, capture_output=True, text=True, check=True).stdout
