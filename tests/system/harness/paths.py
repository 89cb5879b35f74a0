"""Where the repository, the binary under test, the installed programs and the results are."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
SKEIN = Path(os.environ.get("SKEIN", TARGET / "debug/skein"))
TOOLS = TARGET / "system"
NODE_MODULES = TOOLS / "npm/node_modules"
LOGS = TOOLS / "logs"
PASSES = TOOLS / "passes.tsv"
