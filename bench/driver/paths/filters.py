"""Requests through `jwt` and `oidc`, from few and from many users."""

import contextlib
import http.client
import re
import secrets
import subprocess
from collections.abc import Sequence
from functools import partial

from .. import features, proxies
from ..cost.servers import Servers, _wait_until_listening
from ..features import Feature, Json
from ..process import BenchError, Process, free_port
from ..run import Run
from ..signer import Signer
from ..table import OURS, Figure, Section
from .meter import Meter, Work, alternate
from .provider import CLIENT_ID, Provider

PLAIN = "no filter"
# The number of users, and of groups in each one's claims.
TOKENS = [(10, 5), (10_000, 5), (10, 100), (2_000, 100)]
SESSIONS = [(10, 5), (4_000, 5), (10, 250), (500, 250)]
# Each request has one line of a file as a header, chosen at random.
SCRIPT = """
local requests = {}
function init(arguments)
  for line in io.lines(arguments[2]) do requests[#requests + 1] = wrk.format(nil, nil, {[arguments[1]] = line}) end
  math.randomseed(os.time())
end
function request() return requests[math.random(#requests)] end
"""


def measure_jwt(run: Run) -> Section:
    """Envoy's cache is set to hold every token."""
    figures, signer = [], Signer()
    feature = features.jwt(signer.jwks, cached_tokens=max(count for count, _ in TOKENS))
    with Servers(run.folder("jwt"), proxies.Job()) as servers:
        servers.upstream(f'return 200 "{proxies.ANSWER}";')
        running = {OURS: _start_skein(run, servers, feature)}
        if run.tools.has("Envoy"):
            config, port = servers.folder / "envoy.json", free_port()
            config.write_text(features.envoy_config(feature, port, servers.upstream_port))
            command = [run.tools.need("Envoy"), "--concurrency", 1, "--use-dynamic-base-id", "-l", "error"]
            running["Envoy"] = (servers._serve("Envoy", [*command, "-c", config], port), port)
        for count, groups in TOKENS:
            tokens = [signer.sign({**it, "iss": features.ISSUER, "aud": "api"}) for it in _users(count, groups)]
            values = [f"Bearer {token}" for token in tokens]
            found = alternate({name: _load(run, it, "Authorization", values) for name, it in running.items()})
            figures.append(Figure(f"{count:,} tokens of {len(tokens[0]) / 1000:.1f} kB", "µs", found))
    return Section("`jwt`: a request", ["Envoy"], figures)


def measure_oidc(run: Run) -> Section:
    """The other side is a request without a cookie, to a node without the filter."""
    figures, folder = [], run.folder("oidc")
    with Provider(Signer()) as provider, Servers(folder, proxies.Job()) as servers:
        servers.upstream(f'return 200 "{proxies.ANSWER}";')
        (folder / "secret").write_text(secrets.token_hex(32))
        settings = {"issuer": provider.issuer, "client_id": CLIENT_ID, "claims_to_headers": {"sub": "x-user"},
                    "cookie_secret": {"secret": "login", "key": "cookie"}}
        feature = Feature(skein_commands=[["secret", "create", "login", "--from-file", f"cookie={folder}/secret"]],
                          skein_filters=[{"oidc": settings}])
        filtered, plain = _start_skein(run, servers, feature), _start_skein(run, servers, Feature())
        for count, groups in SESSIONS:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", filtered[1], timeout=30)) as proxy:
                cookies = [provider.sign_in(proxy, user) for user in _users(count, groups)]
            found = alternate({OURS: _load(run, filtered, "Cookie", cookies),
                               PLAIN: _load(run, plain, "Accept", ["*/*"])})
            figures.append(Figure(f"{count:,} sessions of {len(cookies[0]) / 1000:.1f} kB", "µs", found))
    return Section("`oidc`: a request", [PLAIN], figures)


def _users(count: int, groups: int) -> list[Json]:
    names = [f"/engineering/platform/team-{number:04}" for number in range(groups)]
    return [{"sub": f"user-{it:05}", "email": f"user-{it:05}@example.com", "groups": names} for it in range(count)]


def _start_skein(run: Run, servers: Servers, feature: Feature) -> tuple[Process, int]:
    (node, process), port = servers.node(run.tools.skein, ()), free_port()
    for arguments in feature.skein_commands:
        node.ask(*arguments, "--endpoints", node.clients[0])
    node.apply(features.skein_config(feature, port, servers.upstream_port))
    _wait_until_listening(process, port)
    return process, port


def _load(run: Run, proxy: tuple[Process, int], header: str, values: Sequence[str]) -> tuple[Meter, Work]:
    (process, port), folder = proxy, run.folder("users")
    script, lines = folder / "users.lua", folder / f"{port}.txt"
    script.write_text(SCRIPT)
    lines.write_text("\n".join(values))
    load = partial(_wrk, run, "-s", script, f"http://127.0.0.1:{port}/", "--", header, lines)
    meter, sent = Meter(run, process, idle_seconds=0.2), 0
    # Nearly every value has then been seen, even on a slow machine.
    while sent < 4 * len(values):
        sent += load()
    return meter, load


def _wrk(run: Run, *arguments: object) -> int:
    """A request without a valid token or session gets a 401, which counts as an error."""
    command = [run.tools.need("wrk"), "-t1", "-c64", "-d1s", *map(str, arguments)]
    output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    requests = re.search(r"([1-9]\d*) requests in", output)
    if not requests or "Non-2xx" in output or "Socket errors" in output:
        raise BenchError(f"wrk reported errors:\n{output}")
    return int(requests[1])
