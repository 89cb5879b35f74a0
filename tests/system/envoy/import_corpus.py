#!/usr/bin/env python3
# tier: long
# summary: Each file in a collection of real configs imports to a valid config
# needs: ip unshare envoy
"""Imports each file of a collection of real configs, and prints one line per file and the totals.

The directory has the subdirectories envoy, istio and gateway-api; any may be missing. Fails if an import ends with
another code than 0 or 3, if an output is not valid, or if fewer than the minimum of the files that a real Envoy accepts
import with exit code 0.
"""

import argparse
import re
from dataclasses import dataclass
from pathlib import Path

from harness.checks import check, skip
from harness.envoy import envoy_rejection
from harness.sandbox import Sandbox, sandbox

PRODUCTS = ("envoy", "istio", "gateway-api")


@dataclass
class Outcome:
    product: str
    is_complete: bool
    envoy_accepts: bool


def import_file(box: Sandbox, product: str, file: Path) -> Outcome:
    done = box.attempt("skein", "import", product, file)
    check(done.returncode in (0, 3), f"{file}: exit code {done.returncode}: {done.stderr}")
    verdict = box.attempt("skein", "config", "validate", "-f", box.write("config.yaml", done.stdout))
    check(verdict.returncode == 0, f"{file}: the output is not valid: {verdict.stdout}{verdict.stderr}{done.stderr}")
    is_rejected = product == "envoy" and envoy_rejection(box, file)
    print(f"{done.returncode} {product}/{file.name}{' (Envoy rejects it)' if is_rejected else ''}")
    for line, finding in re.findall(r":(\d+): ((?:routing|security): .*)", done.stderr):
        print(f"    line {line}: {finding}")
    return Outcome(product, done.returncode == 0, product == "envoy" and not is_rejected)


def import_all(box: Sandbox, corpus: Path, minimum: int) -> None:
    files = [file for product in PRODUCTS for file in sorted(corpus.glob(f"{product}/*"))]
    outcomes = [import_file(box, it.parent.name, it) for it in files if it.suffix in (".yaml", ".yml", ".json")]
    check(outcomes, f"{corpus} has no files in {', '.join(PRODUCTS)}")
    for product in PRODUCTS:
        complete = [it.is_complete for it in outcomes if it.product == product]
        print(f"{product}: {sum(complete)} of {len(complete)} files import with exit code 0")
    complete = [it.is_complete for it in outcomes if it.envoy_accepts]
    print(f"of the {len(complete)} files that Envoy accepts, {sum(complete)} import with exit code 0")
    check(sum(complete) >= minimum, f"that is fewer than {minimum}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, nargs="?", default="../shared/corpus", help="[%(default)s]")
    parser.add_argument("minimum", type=int, nargs="?", default=0, help="[%(default)s]")
    options = parser.parse_args()
    if not options.directory.is_dir():
        skip(f"needs a collection of configs in {options.directory}")
    with sandbox(isolated=True) as box:
        import_all(box, options.directory.resolve(), options.minimum)


if __name__ == "__main__":
    main()
