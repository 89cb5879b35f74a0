//! The settings of a bootstrap other than its static resources.

use super::context::Context;
use super::input::Input;
use super::read::Read;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security, Telemetry};

/// Prefixes of the runtime keys that tune Envoy itself. Any other key belongs to the config.
const TUNING_KEYS: &[&str] = &[
    "envoy.",
    "overload.",
    "re2.",
    "upstream.",
    "outlier_detection.",
    "health_check.",
    "circuit_breakers.",
    "tracing.",
    "http.",
];

pub(super) fn convert<'a>(bootstrap: Field<'a>, input: &Input<'a>, cx: &mut Context<'a, '_>) {
    if let Some(node) = bootstrap.get("node") {
        cx.service_name = node.text_of("cluster");
        node.dropped(
            Behavior,
            "a node gets its name, zone and labels from its own flags",
        );
    }
    if let Some(tracer) = bootstrap.at("tracing.http") {
        tracer.same();
        cx.tracer = Some(tracer);
    }
    if let Some(dynamic) = bootstrap.get("dynamic_resources") {
        dynamic_resources(dynamic, input, cx);
    }
    if let Some(manager) = bootstrap.get("cluster_manager") {
        manager.same_all(&["enable_deferred_cluster_creation"]);
        manager.drop_all(&[
            (
                "local_cluster_name",
                Behavior,
                "zones are ignored unless a Cluster sets `prefer_zone`",
            ),
            (
                "outlier_detection",
                Telemetry,
                "ejections are shown by the metrics, not in a log file",
            ),
            (
                "load_stats_config",
                Telemetry,
                "no load reports are sent; scrape the node's metrics",
            ),
            (
                "upstream_bind_config",
                Routing,
                "upstreams see the source address that the system chooses",
            ),
        ]);
    }
    if let Some(runtime) = bootstrap.get("layered_runtime") {
        runtime.list("layers").into_iter().for_each(runtime_layer);
    }
    process_settings(bootstrap);
    telemetry_settings(bootstrap);
}

fn dynamic_resources<'a>(dynamic: Field<'a>, input: &Input<'a>, cx: &mut Context<'a, '_>) {
    let sources = [
        ("lds_config", "listeners", input.has_lds),
        ("cds_config", "clusters", input.has_cds),
    ];
    for (name, what, is_supplied) in sources {
        let Some(source) = dynamic.get(name) else {
            continue;
        };
        note_servers(source.get("api_config_source"), cx);
        let path = source
            .at("path_config_source.path")
            .or_else(|| source.get("path"));
        let (impact, consequence) = match path.and_then(|path| path.text()) {
            _ if is_supplied => (
                Behavior,
                format!(
                    "the {what} in the input are converted once; use `skein apply` for changes"
                ),
            ),
            Some(path) => (
                Routing,
                format!("the {what} in {path:?} are missing; pass that file to the command too"),
            ),
            None => (
                Routing,
                format!(
                    "the {what} from the xDS server are missing; import the output of Envoy's \
                     /config_dump?include_eds instead"
                ),
            ),
        };
        source.dropped(impact, &consequence);
    }
    note_servers(dynamic.get("ads_config"), cx);
    dynamic.drop_each(
        &[
            "ads_config",
            "lds_resources_locator",
            "cds_resources_locator",
        ],
        Behavior,
        "nodes read their config from the mesh's store, not from an xDS server",
    );
}

/// Records the clusters of an `ApiConfigSource`, which are not needed any more.
fn note_servers<'a>(source: Option<Field<'a>>, cx: &mut Context<'a, '_>) {
    for service in source.into_iter().flat_map(|it| it.list("grpc_services")) {
        let name = service.at("envoy_grpc.cluster_name");
        cx.infrastructure.extend(name.and_then(|name| name.text()));
    }
}

fn runtime_layer(layer: Field<'_>) {
    layer.same_all(&["name"]);
    layer.drop_each(
        &["disk_layer", "admin_layer", "rtds_layer"],
        Behavior,
        "Skein has no runtime layers, so the defaults in the config apply; change values with \
         `skein apply`",
    );
    let values = layer
        .get("static_layer")
        .into_iter()
        .flat_map(|it| it.entries());
    for (key, value) in values {
        let dotted = format!("{key}.");
        if TUNING_KEYS.iter().any(|prefix| dotted.starts_with(prefix)) {
            value.dropped(
                Behavior,
                "this tunes Envoy itself, and Skein uses its own defaults",
            );
        } else {
            value.dropped(
                Routing,
                "routes and filters that read this runtime key get their default instead; write \
                 the value in its place",
            );
        }
    }
}

fn process_settings(bootstrap: Field<'_>) {
    bootstrap.drop_all(&[
        (
            "admin",
            Telemetry,
            "the admin port is a node setting; see `--admin-addr`",
        ),
        (
            "overload_manager",
            Behavior,
            "overload protection is a node setting; see docs/reference/limits.md",
        ),
        (
            "runtime",
            Behavior,
            "Skein has no runtime, so the defaults in the config apply",
        ),
        (
            "hds_config",
            Behavior,
            "health checks are not delegated; set `probe` on each Cluster",
        ),
        (
            "header_prefix",
            Behavior,
            "Skein's own headers keep their names",
        ),
        (
            "bootstrap_extensions",
            Behavior,
            "process-wide extensions do not run in Skein",
        ),
        (
            "certificate_provider_instances",
            Security,
            "not supported; use files or Secrets",
        ),
    ]);
    bootstrap.drop_each(
        &[
            "use_tcp_for_dns_lookups",
            "dns_resolution_config",
            "typed_dns_resolver_config",
        ],
        Behavior,
        "names are resolved with the node's DNS settings",
    );
    bootstrap.drop_each(
        &[
            "watchdog",
            "watchdogs",
            "flags_path",
            "fatal_actions",
            "inline_headers",
            "default_socket_interface",
            "default_regex_engine",
            "listener_manager",
            "grpc_async_client_manager_config",
            "memory_allocator_manager",
            "enable_worker_cpu_affinity",
            "node_context_params",
            "config_sources",
            "default_config_source",
            "xds_delegate_extension",
            "xds_config_tracker_extension",
        ],
        Behavior,
        "this tunes the Envoy process, and has no counterpart",
    );
}

fn telemetry_settings(bootstrap: Field<'_>) {
    bootstrap.drop_each(
        &[
            "stats_sinks",
            "stats_config",
            "stats_flush_interval",
            "stats_flush_on_admin",
            "stats_eviction_interval",
            "deferred_stat_options",
            "enable_dispatcher_stats",
            "stats_server_version_override",
        ],
        Telemetry,
        "statistics are not pushed or renamed; scrape /metrics on the admin port",
    );
    bootstrap.drop_each(
        &["application_log_config", "perf_tracing_file_path"],
        Telemetry,
        "the node's own log is set by its flags",
    );
}
