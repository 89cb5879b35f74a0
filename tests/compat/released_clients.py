#!/usr/bin/env python3
# tier: ci
# area: compat
# summary: The client programs of each release that are kept outside the repository still compile
# needs: cargo rustc
# timeout: 40m
"""Compiles each program against the libraries of the test build. `cargo test` compiles those in clients/."""

import json
import subprocess
import tempfile
from pathlib import Path

from harness.checks import skip

CRATES = ("control_api", "store_api", "store_client", "tls")

programs = sorted(Path("../shared/released").glob("*/client.rs"))
if not programs:
    skip("../shared/released has no client programs")
build = ["cargo", "test", "--workspace", "--locked", "--no-run", "--quiet", "--message-format=json-render-diagnostics"]
flags = []
for message in map(json.loads, subprocess.check_output(build).splitlines()):
    for file in map(Path, message.get("filenames", [])):
        if file.suffix == ".rlib" and message["target"]["name"] in CRATES:
            flags += [f"--extern={message['target']['name']}={file}", f"-Ldependency={file.parent}"]
with tempfile.TemporaryDirectory() as output:
    for program in programs:
        subprocess.check_call(["rustc", "--edition=2024", "--emit=metadata", f"--out-dir={output}", *flags, program])
        print(f"ok: {program} compiles")
