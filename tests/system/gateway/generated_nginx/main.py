#!/usr/bin/env python3
# tier: ci
# area: imports
# summary: The kept nginx configs, and some from fixed seeds, behave as in nginx or are reported
# needs: root ip unshare openssl nginx=deb:nginx
"""Generates nginx configs and requests, and runs each import that exits with 0 beside nginx.

Nothing that nginx denies may succeed. Any other difference needs a finding that is about it: see reported.py.
One example of each class of failure is shrunk, and written as a case. To keep it as a test, move it to cases/.
A case is the content of an `http` block, and a line for each request:

    #> CLIENT PORT METHOD TARGET BODY_BYTES | HEADER | HEADER

$SKEIN_IMPORTER names another program for `import nginx FILE -o json`.
"""

import argparse
import re
from collections import Counter
from pathlib import Path
from random import Random

from compare import OPENED
from configs import check_coverage, generate
from harness.checks import check, passed
from harness.sandbox import Sandbox, sandbox
from model import Case
from shrink import Example, examples, shrink
from testbed import Testbed
from workload import derive

CONFIGS_PER_APPLY = 10
# In a smaller sample, the share that exits with 0 is mostly chance.
SAMPLE_MIN = 200


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    kept = sorted(Path(__file__).with_name("cases").glob("*.conf"))
    parser.add_argument("--seed", type=int, default=1, help="the first config's seed; the others count up from it")
    parser.add_argument("--count", type=int, default=40, help="number of generated configs")
    parser.add_argument("--cases", type=Path, nargs="*", default=kept, help="case files to run (default: cases/)")
    parser.add_argument("--shrink", type=int, default=8, help="number of classes to shrink, the most serious first")
    parser.add_argument("--steps", type=int, default=30, help="maximum number of attempts to shrink each")
    parser.add_argument("--out", type=Path, help="directory for the failing cases (default: with the logs)")
    return parser.parse_args()


def load(source: int | Path) -> Case:
    if isinstance(source, Path):
        return Case.parse(source.name, source.read_text())
    random = Random(source)
    config = generate(random)
    return Case(f"seed {source}", config, derive(random, config))


def main(box: Sandbox, options: argparse.Namespace) -> None:
    print(f"--seed {options.seed} --count {options.count}", flush=True)
    testbed, sources = Testbed(box), [*options.cases, *range(options.seed, options.seed + options.count)]
    failures: dict[str, Example] = {}
    counts, refusals, compared = Counter(), Counter(), 0
    for start in range(0, len(sources), CONFIGS_PER_APPLY):
        batch = sources[start : start + CONFIGS_PER_APPLY]
        for source, run in zip(batch, testbed.run([load(it) for it in batch]), strict=True):
            if isinstance(source, Path):
                check(run.case.requests and not run.invalid, f"{source} has no requests or is invalid: {run.invalid}")
            else:
                compared += bool(run.skein)
                refusals.update({it["consequence"] for it in run.findings if it["impact"] in ("routing", "security")})
                refusals.update(f"nginx: {it}" for it in re.findall(r"\[emerg\] \S+ (.*) in /", run.invalid))
            for kind, example in examples(run).items():
                counts[kind] += 1
                failures[kind] = min(failures.get(kind, example), example, key=lambda it: len(it.run.case.config.lines))
    print(f"{compared} of {options.count} configs exit with 0 and were compared. The main obstacles:")
    print(*(f"{count:5} {text[:140]}" for text, count in refusals.most_common(5)), sep="\n", flush=True)

    kinds = sorted(counts, key=lambda it: (not it.startswith(OPENED), -counts[it]))
    failures |= shrink(testbed, [failures[it] for it in kinds[: options.shrink]], options.steps)
    directory = options.out or box.home / "cases"
    directory.mkdir(parents=True, exist_ok=True)
    for kind in kinds:
        case, description = failures[kind].run.case, failures[kind].description
        (directory / f"{kind}.conf").write_text(f"# {description}\n{case}")
        print(f"{counts[kind]:5} {kind} ({case.name}): {description[:300]}")
    check(not kinds, f"{len(kinds)} classes of unreported differences with --seed {options.seed}; see {directory}")
    check_coverage()
    check(options.count < SAMPLE_MIN or 2 * compared >= options.count, "fewer than half of the configs exit with 0")
    passed("every difference is reported")


if __name__ == "__main__":
    arguments = parse_options()
    with sandbox(isolated=True) as machine:
        main(machine, arguments)
