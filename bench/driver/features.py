"""The same gateway features, configured for Skein and for Envoy."""

import dataclasses
import json
from typing import Any

from .signer import Signer
from .tools import ROOT

Json = dict[str, Any]

ORIGIN = "https://app.example.com"
ISSUER = "https://id.example.com"
PLUGIN = ROOT / "config-examples/plugins/showcase/showcase.wasm"
REQUESTS_PER_SECOND = 1_000_000


@dataclasses.dataclass
class Feature:
    """What each proxy adds to its config, and what the client sends."""

    headers: dict[str, str] = dataclasses.field(default_factory=dict)
    status_without_headers: int = 200
    skein_commands: list[list[str]] = dataclasses.field(default_factory=list)
    skein_defaults: Json = dataclasses.field(default_factory=dict)
    skein_filters: list[Json] = dataclasses.field(default_factory=list)
    envoy_bootstrap: Json = dataclasses.field(default_factory=dict)
    envoy_clusters: list[Json] = dataclasses.field(default_factory=list)
    envoy_manager: Json = dataclasses.field(default_factory=dict)
    envoy_filters: list[Json] = dataclasses.field(default_factory=list)
    envoy_virtual_host: Json = dataclasses.field(default_factory=dict)


def filters() -> Feature:
    """Both proxies cache the verified token. Envoy has one rate limit bucket, and Skein one for each client."""
    signer = Signer()
    token = signer.sign({"iss": ISSUER, "aud": "api", "sub": "bench", "role": "reader"})
    authentication = jwt(signer.jwks, cached_tokens=100)
    principals = [{"direct_remote_ip": {"address_prefix": "127.0.0.0", "prefix_len": 8}},
                  {"metadata": {"filter": "envoy.filters.http.jwt_authn", "path": [{"key": "claims"}, {"key": "role"}],
                                "value": {"string_match": {"exact": "reader"}}}}]
    policy = {"permissions": [{"url_path": {"path": {"prefix": "/v1"}}}],
              "principals": [{"and_ids": {"ids": principals}}]}
    always = {"default_value": {"numerator": 100}}
    bucket = {"max_tokens": REQUESTS_PER_SECOND, "tokens_per_fill": REQUESTS_PER_SECOND, "fill_interval": "1s"}
    cors = _typed("filters.http.cors.v3.CorsPolicy", allow_origin_string_match=[{"exact": ORIGIN}])
    return Feature(
        headers={"Origin": ORIGIN, "Authorization": f"Bearer {token}"},
        status_without_headers=401,
        skein_filters=[
            {"cors": {"origins": [ORIGIN]}},
            *authentication.skein_filters,
            {"authorize": {"allow": [{"client_ips": ["127.0.0.0/8"], "claims": {"role": "reader"},
                                      "path_prefix": "/v1"}]}},
            {"rate_limit": {"requests": REQUESTS_PER_SECOND, "per": "1s", "by": "client_ip"}},
        ],
        envoy_filters=[
            _filter("cors", "Cors"),
            *authentication.envoy_filters,
            _filter("rbac", "RBAC", rules={"policies": {"readers": policy}}),
            _filter("local_ratelimit", "LocalRateLimit", stat_prefix="limit", token_bucket=bucket,
                    filter_enabled=always, filter_enforced=always),
        ],
        envoy_virtual_host={"typed_per_filter_config": {"envoy.filters.http.cors": cors}},
    )


def jwt(jwks: str, cached_tokens: int) -> Feature:
    """Only Envoy's cache of verified tokens has a setting."""
    provider = {"issuer": ISSUER, "audiences": ["api"], "local_jwks": {"inline_string": jwks},
                "payload_in_metadata": "claims", "jwt_cache_config": {"jwt_cache_size": cached_tokens}}
    rules = [{"match": {"prefix": "/"}, "requires": {"provider_name": "id"}}]
    return Feature(
        status_without_headers=401,
        skein_filters=[{"jwt": {"issuer": ISSUER, "audiences": ["api"], "jwks": {"inline": jwks}}}],
        envoy_filters=[_filter("jwt_authn", "JwtAuthentication", providers={"id": provider}, rules=rules)],
    )


def tracing(envoy_collector: int, skein_collector: int) -> Feature:
    """Envoy exports in batches of 512 rather than its default of 5, which would cost it much more."""
    uri = {"uri": f"http://127.0.0.1:{envoy_collector}/v1/traces", "cluster": "collector", "timeout": "5s"}
    provider = {"@type": "type.googleapis.com/envoy.config.trace.v3.OpenTelemetryConfig",
                "http_service": {"http_uri": uri}, "service_name": "bench"}
    runtime = {"name": "batches", "static_layer": {"tracing.opentelemetry.min_flush_spans": 512}}
    return Feature(
        skein_defaults={"tracing": {"otlp": f"http://127.0.0.1:{skein_collector}", "sample_percent": 100}},
        envoy_bootstrap={"layered_runtime": {"layers": [runtime]}},
        envoy_clusters=[_cluster("collector", envoy_collector)],
        envoy_manager={"tracing": {"spawn_upstream_span": True,
                                   "provider": {"name": "envoy.tracers.opentelemetry", "typed_config": provider}}},
    )


def plugin() -> Feature:
    """The same module in both; Envoy runs it in V8."""
    machine = {"runtime": "envoy.wasm.runtime.v8", "code": {"local": {"filename": str(PLUGIN)}}}
    return Feature(
        headers={"X-Name": "bench"},
        skein_commands=[["plugin", "add", "showcase", str(PLUGIN)]],
        skein_filters=[{"wasm": {"plugin": "showcase"}}],
        envoy_filters=[_filter("wasm", "Wasm", config={"vm_config": machine})],
    )


def skein_config(feature: Feature, port: int, upstream: int) -> str:
    resources = [
        {"kind": "Defaults", **feature.skein_defaults},
        {"kind": "Listener", "name": "bench", "bind": f"127.0.0.1:{port}", "protocol": "http"},
        {"kind": "Cluster", "name": "up", "endpoints": [f"127.0.0.1:{upstream}"]},
        {"kind": "VirtualHost", "name": "bench", "domains": ["*"], "filters": feature.skein_filters,
         "routes": [{"to": "up"}]},
    ]
    return "\n---\n".join(map(json.dumps, resources))


def envoy_config(feature: Feature, port: int, upstream: int) -> str:
    host = {"name": "all", "domains": ["*"], "routes": [{"match": {"prefix": "/"}, "route": {"cluster": "up"}}],
            **feature.envoy_virtual_host}
    manager = _typed("filters.network.http_connection_manager.v3.HttpConnectionManager", stat_prefix="bench",
                     route_config={"virtual_hosts": [host]},
                     http_filters=[*feature.envoy_filters, _filter("router", "Router")], **feature.envoy_manager)
    chain = {"filters": [{"name": "envoy.filters.network.http_connection_manager", "typed_config": manager}]}
    resources = {"listeners": [{"address": _address(port), "filter_chains": [chain]}],
                 "clusters": [_cluster("up", upstream), *feature.envoy_clusters]}
    return json.dumps({"static_resources": resources, **feature.envoy_bootstrap})


def _typed(name: str, **fields: object) -> Json:
    return {"@type": f"type.googleapis.com/envoy.extensions.{name}", **fields}


def _filter(name: str, message: str, **fields: object) -> Json:
    return {"name": f"envoy.filters.http.{name}", "typed_config": _typed(f"filters.http.{name}.v3.{message}", **fields)}


def _address(port: int) -> Json:
    return {"socket_address": {"address": "127.0.0.1", "port_value": port}}


def _cluster(name: str, port: int) -> Json:
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": _address(port)}}]}]
    return {"name": name, "load_assignment": {"cluster_name": name, "endpoints": endpoints}}
