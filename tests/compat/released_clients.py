#!/usr/bin/env python3
# tier: ci
# area: compat
# summary: The Rust examples of the manual compile, and so does a program that follows the latest release's manual
# needs: cargo rustc
# timeout: 40m
"""Compiles each program against the libraries of the test build. The release's program is outside the repository."""

import json
import re
import subprocess
import tempfile
from pathlib import Path

from harness.checks import check, passed, skip_part

PAGE = Path("docs/store/from-code.md")
RELEASED = Path("../shared/released/614bdb8/client.rs")
CRATES = ("control_api", "serde", "store_api", "store_client", "tls", "tokio")
# What an example without `main` may use.
SURROUNDINGS = """
#![allow(unused)]
type Outcome = Result<(), Box<dyn std::error::Error>>;
async fn migrate(token: impl Sized) -> Outcome { Ok(()) }
async fn example(client: store_client::Client, hour: std::time::Duration, yaml: &str) -> Outcome {
EXAMPLE
Ok(())
}
fn main() {}
"""


def library_flags() -> list[str]:
    build = "cargo test --workspace --locked --no-run --quiet --message-format=json-render-diagnostics"
    libraries: dict[str, Path] = {}
    directories: set[Path] = set()
    for message in map(json.loads, subprocess.check_output(build.split()).splitlines()):
        for file in map(Path, message.get("filenames", [])):
            directories.add(file.parent)
            if file.suffix == ".rlib" and (name := message["target"]["name"]) in CRATES:
                check(libraries.setdefault(name, file) == file, f"{name} is built twice")
    flags = [f"--extern={name}={libraries[name]}" for name in CRATES]
    return [*flags, *(f"-Ldependency={directory}" for directory in sorted(directories))]


def main() -> None:
    examples = re.findall(r"(?ms)^```rust\n(.*?)^```", PAGE.read_text())
    check(examples, f"{PAGE} has no Rust example")
    programs = {
        f"example {number} of {PAGE}": text if "fn main" in text else SURROUNDINGS.replace("EXAMPLE", text)
        for number, text in enumerate(examples, 1)
    }
    if RELEASED.exists():
        programs[str(RELEASED)] = RELEASED.read_text()
    else:
        skip_part(f"{RELEASED} does not exist")
    rustc = ["rustc", "--edition=2024", "--emit=metadata", *library_flags()]
    with tempfile.TemporaryDirectory() as output:
        for name, text in programs.items():
            compiled = subprocess.run([*rustc, f"--out-dir={output}", "-"], input=text, text=True)
            check(compiled.returncode == 0, f"{name} does not compile")
            passed(f"{name} compiles")


if __name__ == "__main__":
    main()
