#!/usr/bin/env python3
# tier: long
# area: imports
# summary: Each file in a collection of real configs imports to a valid config
# needs: ip unshare envoy
"""Imports each file of a collection of real configs, and prints one line per file and the totals.

The directory has the subdirectories envoy, istio and gateway-api with the projects' own examples, and wild/envoy and
wild/nginx with files from ordinary repositories; any may be missing. Fails if an import ends with another code than 0
or 3, if an output is not valid, or if too few files import with exit code 0: 65 % of wild/envoy and of wild/nginx, and
the minimum of the examples that a real Envoy accepts. An nginx file may be invalid, and then counts as not imported.
"""

import argparse
import re
from dataclasses import dataclass
from pathlib import Path

from harness.checks import check, skip, skip_part
from harness.envoy import envoy_rejection
from harness.sandbox import Sandbox, sandbox

PRODUCTS = ("envoy", "istio", "gateway-api")
WILD_PERCENT_MIN = 65


@dataclass
class Outcome:
    product: str
    is_complete: bool
    envoy_accepts: bool


def import_file(box: Sandbox, product: str, file: Path) -> Outcome:
    done = box.attempt("skein", "import", product, file)
    if product == "nginx" and "the input is not valid" in done.stderr:
        print(f"{done.returncode} {product}/{file.name}\n    {done.stderr.strip()}")
        return Outcome(product, False, False)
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


def import_wild(box: Sandbox, directory: Path, pattern: str) -> None:
    if not (files := sorted(directory.glob(pattern))):
        return skip_part(f"needs configs from ordinary repositories in {directory}")
    complete = sum(import_file(box, directory.name, file).is_complete for file in files)
    print(f"{directory.parent.name}/{directory.name}: {complete} of {len(files)} files import with exit code 0")
    check(100 * complete >= WILD_PERCENT_MIN * len(files), f"that is less than {WILD_PERCENT_MIN} %")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, nargs="?", default="../shared/corpus", help="[%(default)s]")
    parser.add_argument("minimum", type=int, nargs="?", default=0, help="[%(default)s]")
    options = parser.parse_args()
    if not options.directory.is_dir():
        skip(f"needs a collection of configs in {options.directory}")
    with sandbox(isolated=True) as box:
        import_all(box, options.directory.resolve(), options.minimum)
        import_wild(box, options.directory.resolve() / "wild/envoy", "*.yaml")
        import_wild(box, options.directory.resolve() / "wild/nginx", "*.conf")


if __name__ == "__main__":
    main()
