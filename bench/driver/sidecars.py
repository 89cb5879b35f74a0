"""Envoy as a sidecar that does what a node does for one service.

Outbound, it forwards over HTTP/2 in mutual TLS and checks the callee's SPIFFE id. Inbound, it requires a client
certificate of the trust domain, enforces an RBAC policy and sets X-Forwarded-Client-Cert.
"""

import dataclasses
import json
import pathlib
import subprocess

from .features import Json, _address, _cluster, _filter, _typed
from .process import Process, Stage, free_port
from .run import Run

SPIFFE_PREFIX = "spiffe://bench.skein/ns/default/service/"
NEW_KEY = ("req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "1")

_assigned_ports: set[int] = set()


def _new_port() -> int:
    """A free port that no other sidecar has, because all are chosen before any is bound."""
    while (port := int(free_port())) in _assigned_ports:
        pass
    _assigned_ports.add(port)
    return port


@dataclasses.dataclass
class Sidecar:
    """One service's Envoy."""

    service: str
    outbound_port: int = dataclasses.field(default_factory=_new_port)
    inbound_port: int = dataclasses.field(default_factory=_new_port)
    listeners: list[Json] = dataclasses.field(default_factory=list)
    clusters: list[Json] = dataclasses.field(default_factory=list)

    def call(self, callee: "Sidecar", upstream: int, path_prefix: str) -> None:
        """Lets this service send GET requests below `path_prefix` to `callee`, which listens on `upstream`."""
        protocol = _typed("upstreams.http.v3.HttpProtocolOptions",
                          explicit_http_config={"http2_protocol_options": {}})
        self.listeners.append(_listener(self.outbound_port, "callee", []))
        self.clusters.append({
            **_cluster("callee", callee.inbound_port),
            "typed_extension_protocol_options": {"envoy.extensions.upstreams.http.v3.HttpProtocolOptions": protocol},
            "transport_socket": self._tls("UpstreamTlsContext", {"exact": SPIFFE_PREFIX + callee.service}),
        })
        rules = [{"header": {"name": ":method", "string_match": {"exact": "GET"}}},
                 {"url_path": {"path": {"prefix": path_prefix}}}]
        policy = {"permissions": [{"and_rules": {"rules": rules}}],
                  "principals": [{"authenticated": {"principal_name": {"exact": SPIFFE_PREFIX + self.service}}}]}
        inbound = _listener(callee.inbound_port, "local", [_filter("rbac", "RBAC", rules={"policies": {"p": policy}})],
                            forward_client_cert_details="SANITIZE_SET", set_current_client_cert_details={"uri": True})
        inbound["filter_chains"][0]["transport_socket"] = callee._tls(
            "DownstreamTlsContext", {"prefix": SPIFFE_PREFIX}, require_client_certificate=True)
        callee.listeners.append(inbound)
        callee.clusters.append(_cluster("local", upstream))

    def start(self, run: Run, stage: Stage, folder: pathlib.Path) -> Process:
        """Issues its certificate from the CA in `folder`, and starts it with one worker."""
        ca, ca_key, own = str(folder / "ca.pem"), str(folder / "ca.key"), folder / self.service
        if not pathlib.Path(ca).exists():
            _openssl(*NEW_KEY, "-subj", "/CN=CA", "-keyout", ca_key, "-out", ca)
        _openssl(*NEW_KEY, "-subj", "/O=bench", "-CA", ca, "-CAkey", ca_key, "-keyout", f"{own}.key",
                 "-out", f"{own}.pem", "-addext", f"subjectAltName=URI:{SPIFFE_PREFIX}{self.service}",
                 "-addext", "basicConstraints=CA:FALSE")
        config = own.with_suffix(".json")
        config.write_text(json.dumps({"static_resources": {"listeners": self.listeners, "clusters": self.clusters}}))
        command = [run.tools.need("Envoy"), "--concurrency", "1", "--disable-hot-restart", "--log-level", "error",
                   "-c", config]
        process: Process = stage.start("Envoy", command, folder / f"{self.service}-envoy.log", cwd=folder)
        return process

    def _tls(self, message: str, peer: Json, **fields: object) -> Json:
        context = {
            "alpn_protocols": ["h2"],
            "tls_params": {"tls_minimum_protocol_version": "TLSv1_3", "tls_maximum_protocol_version": "TLSv1_3"},
            "tls_certificates": [{"certificate_chain": {"filename": f"{self.service}.pem"},
                                  "private_key": {"filename": f"{self.service}.key"}}],
            "validation_context": {"trusted_ca": {"filename": "ca.pem"},
                                   "match_typed_subject_alt_names": [{"san_type": "URI", "matcher": peer}]},
        }
        return {"name": "envoy.transport_sockets.tls",
                "typed_config": _typed(f"transport_sockets.tls.v3.{message}", common_tls_context=context, **fields)}


def _listener(port: int, cluster: str, filters: list[Json], **settings: object) -> Json:
    host = {"name": "all", "domains": ["*"], "routes": [{"match": {"prefix": "/"}, "route": {"cluster": cluster}}]}
    manager = _typed("filters.network.http_connection_manager.v3.HttpConnectionManager", stat_prefix=cluster,
                     route_config={"virtual_hosts": [host]}, normalize_path=True,
                     http_filters=[*filters, _filter("router", "Router")], **settings)
    chain = {"filters": [{"name": "envoy.filters.network.http_connection_manager", "typed_config": manager}]}
    return {"address": _address(port), "filter_chains": [chain]}


def _openssl(*arguments: str) -> None:
    subprocess.run(["openssl", *arguments], capture_output=True, check=True)
