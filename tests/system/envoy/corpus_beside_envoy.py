#!/usr/bin/env python3
# tier: long
# area: imports
# summary: Imports from a collection of real configs behave as their originals do in Envoy
# needs: ip unshare envoy openssl python:yaml
# takes: 1m
"""Makes the comparison of import-beside-envoy for a collection of Envoy bootstrap files.

It takes those that import with exit code 0, and sends requests for each of their routes. Their addresses are first
rewritten to loopback, and their certificate files replaced. They run in a private network namespace.
"""

import argparse
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml
from harness.addresses import Ports
from harness.checks import skip
from harness.envoy import envoy_rejection
from harness.sandbox import sandbox
from import_beside_envoy import Case, Comparison, Config, Keys


def maps(value: Any) -> Iterator[dict[str, Any]]:
    """Every map in a document."""
    if isinstance(value, dict):
        yield value
    for part in value.values() if isinstance(value, dict) else value if isinstance(value, list) else []:
        yield from maps(part)


def corpus_cases(name: str, listener: dict[str, Any]) -> Iterator[Case]:
    """Requests at and around each route's path, for each filter chain and domain."""
    for chain in listener.get("filter_chains", []):
        conditions = chain.get("filter_chain_match") or {}
        names = conditions.get("server_names", [])
        uses_tls = "transport_socket" in chain or "tls" in conditions.values()
        server_name = names[0].replace("*", "a") if names else "example.test" if uses_tls else None
        hosts = [it for it in maps(chain) if "domains" in it] or [{"domains": ["*"], "routes": []}]
        for host in hosts:
            matches = [route["match"] for route in host["routes"]]
            paths = {match.get("prefix") or match.get("path") or "/" for match in matches}
            # In Envoy alone, a request without a route counts against a rate limit. The import reports that.
            if not any("token_bucket" in it for it in maps(chain)):
                paths.add("/")
            domain = host["domains"][0].replace("*", server_name or "example.test")
            for path in sorted(paths):
                for method, suffix, body in [("GET", "", None), ("GET", "x/y?z=1", None), ("POST", "", "text")]:
                    yield Case(name, method, path + suffix, {"host": domain}, body, server_name=server_name)


def corpus_config(path: Path, keys: Keys) -> Config | None:
    """The static resources of a bootstrap, with every address and certificate file replaced."""
    bootstrap = yaml.safe_load(path.read_text())
    if "dynamic_resources" in bootstrap or "static_resources" not in bootstrap:
        return None
    resources, cases = bootstrap["static_resources"], []
    files = {"private_key": keys.key, "certificate_chain": keys.certificate, "trusted_ca": keys.certificate}
    for part in maps(resources):
        for key, file in files.items():
            if "filename" in part.get(key, {}):
                part[key]["filename"] = str(file)
        for key in "access_log", "health_check_config":
            part.pop(key, None)
        if "match_typed_subject_alt_names" in part:
            part["match_typed_subject_alt_names"] = [{"san_type": "DNS", "matcher": {"exact": "example.test"}}]
        if "socket_address" in part:
            part["socket_address"] |= {"address": "127.0.0.1", "port_value": "UPSTREAM_unused"}
    for cluster in resources.get("clusters", []):
        name = re.sub(r"\W", "_", cluster["name"])
        for index, part in enumerate(it for it in maps(cluster) if "socket_address" in it):
            part["socket_address"]["port_value"] = f"UPSTREAM_{name}__{index}"
    for index, listener in enumerate(resources.get("listeners", [])):
        listener["address"]["socket_address"]["port_value"] = f"LISTENER_{index}"
        cases.extend(corpus_cases(str(index), listener))
    text = yaml.safe_dump({"node": {"id": "test", "cluster": "test"}, "static_resources": resources})
    # Anything else that names a peer is not rewritten, so it must not run.
    names_peer = re.search(r"\b(google_grpc|pipe|api_config_source|dns_cache_config|ORIGINAL_DST|remote_jwks)\b", text)
    return Config(path.name, text, cases) if cases and not names_peer else None


def corpus(directory: Path, comparison: Comparison) -> Iterator[Config]:
    for path in sorted(directory.glob("*.yaml")):
        if (code := comparison.box.attempt("skein", "import", "envoy", path).returncode) != 0:
            print(f"omit  {path.name}: the import exits with {code}")
        elif not (config := corpus_config(path, comparison.keys)):
            print(f"omit  {path.name}: it has no static TCP listener, or has peers that are not rewritten")
        elif envoy_rejection(comparison.box, comparison.write(config, Ports())):
            print(f"omit  {path.name}: Envoy rejects it")
        else:
            yield config


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, nargs="?", default="../shared/corpus/envoy", help="[%(default)s]")
    directory = parser.parse_args().directory
    if not directory.is_dir():
        skip(f"needs a collection of configs in {directory}")
    with sandbox(isolated=True) as box:
        comparison = Comparison(box)
        comparison.run_all(corpus(directory.resolve(), comparison))


if __name__ == "__main__":
    main()
