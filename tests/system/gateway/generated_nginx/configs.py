"""Expands grammar.txt to configs, and checks that it covers the importer's table of directives."""

import fnmatch
import re
from pathlib import Path
from random import Random

from harness.checks import check
from harness.paths import ROOT
from model import Config

DIRECTORIES = ["/api", "/admin", "/docs", "/up", "/api/d"]
REPEATABLE = {"", "server", "if", "allow", "deny", "set", "rewrite", "return", "error_page", "map", "geo"}
KEYED = {"listen", "add_header", "proxy_set_header", "auth_request_set"}
NOT_GENERATED = {
    "they set up the process, which the testbed does": "http user pid daemon master_process worker_* events env "
    "load_module pcre_jit thread_pool lock_file timer_resolution client_body_temp_path",
    "Debian's nginx package lacks the stream module": "stream proxy_timeout ssl_preread proxy_ssl proxy_protocol "
    "preread_* proxy_upload_rate proxy_download_rate proxy_responses",
    "Debian's nginx package lacks their modules": "brotli* more_*_headers ntlm modsecurity=off status_zone "
    "vhost_traffic_status_* opentracing* otel_* geoip*",
    "nginx 1.22 predates them": "http2 http3* quic_*",
    "the testbed's client and upstreams speak only HTTP/1.1": "grpc_*",
    "its response is nginx's own counters": "stub_status",
}


def read_grammar() -> dict[str, list[str]]:
    text = re.sub(r"(?m)^#.*\n", "", Path(__file__).with_name("grammar.txt").read_text()).replace("\n    ", " ")
    return {
        name: [it for weight, it in re.findall(r"(?m)^  (?:(\d+)\* )?(.*)", body) for _ in range(int(weight or 1))]
        for name, body in re.findall(r"(?m)^(\S.*)\n((?:  .*\n)+)", text)
    }


RULES = read_grammar()


def expand(random: Random, rule: str, directory: str = "/api") -> str:
    if rule == "location":
        directory = random.choice(DIRECTORIES)

    def fill(found: re.Match[str]) -> str:
        if "¦" in found[1]:
            return random.choice(found[1].split("¦"))
        name, _, amount = found[1].partition(" ")
        if amount.endswith("%"):
            count = int(random.randrange(100) < int(amount[:-1]))
        else:
            count = random.randint(*map(int, (amount or "1-1").split("-")))
        return " ".join(expand(random, name, directory) for _ in range(count))

    text = re.sub(r"<([^<>]+)>", fill, random.choice(RULES[rule]))
    return text.replace("DIRECTORY", directory).replace("NUMBER", str(random.randrange(256)))


def with_definitions(random: Random, block: str, text: str) -> str:
    unused = [it for it in RULES if it.startswith(f"{block} ")]
    while rule := next((it for it in unused if it.split()[1] in text), None):
        unused.remove(rule)
        text += expand(random, rule)
    return text


def generate(random: Random) -> Config:
    text = shared = expand(random, "http")
    for rule in ["server", "other-server"][: random.choice([1, 1, 1, 2])]:
        server = with_definitions(random, "server", shared + expand(random, rule)).removeprefix(shared)
        text += f"server {{ {server} }}"
    config = Config(with_definitions(random, "http", text))
    # nginx refuses most directives if a block has them twice.
    first: dict[object, int] = {}
    repeated = set()
    for number in config.lines:
        words = ["root" if it == "alias" else it for it in config.words(number) if it != "^~"]
        key = words if words[0] == "location" else words[: 1 + (words[0] in KEYED)]
        if words[0] not in REPEATABLE and first.setdefault((config.parents[number], *key), number) != number:
            repeated.add(number)
    return config.without(repeated)


def check_coverage() -> None:
    """Every entry of the importer's table that allows the exit code 0 is generated, or has a reason not to be."""
    source = (ROOT / "crates/formats/import/src/nginx/directives.rs").read_text()
    table = re.sub(r"(?m)^ *//.*", "", source.partition("const TABLE")[2].partition("\n];")[0])
    rows = re.findall(r'(?s)\n    \(\s*(.*?)"([^"]*)",?(?:\n    )?\),(?=\s*\n    \(|\s*$)', table)
    check(rows and len(rows) == table.count("\n    ("), "cannot read the table in directives.rs")
    accepted = [names for kind, names in rows if not re.match(r"Refused|Differs\(\s*(Routing|Security)", kind)]
    emitted = set()
    for config in (generate(Random(seed)) for seed in range(1000)):
        emitted.update("=".join(words[:count]) for words in map(config.words, config.lines) for count in (1, 2))
    excused = " ".join(NOT_GENERATED.values()).split()
    missing = [
        name
        for name in " ".join(accepted).replace("\\", "").split()
        if not (name in emitted or any(fnmatch.fnmatch(name, it) for it in excused) or fnmatch.filter(emitted, name))
    ]
    check(not missing, f"add these directives to grammar.txt, or a reason to NOT_GENERATED: {' '.join(missing)}")
