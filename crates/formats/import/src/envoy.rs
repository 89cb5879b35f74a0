//! Converts Envoy's config: bootstraps, xDS resource lists and config dumps.
//!
//! The listeners are converted first, because they determine which other resources are in use.

mod access_log;
mod address;
mod bootstrap;
mod cluster;
mod context;
mod extension;
mod filters;
mod header_edits;
mod http_options;
mod input;
mod listener;
mod manifests;
mod matchers;
mod read;
mod routes;
mod settings;
mod superseded;
mod tls;
mod tracing;

use serde_json::json;

use self::context::Context;
use self::input::Input;
pub(crate) use self::manifests::embedded_files;
use self::read::compact;
use crate::field::Field;
use crate::finding::Impact;
use crate::options::Options;
use crate::output::Output;

/// Converts `documents`, which together are the config of one Envoy.
pub(crate) fn convert(documents: &[Field<'_>], options: &Options, output: &mut Output) {
    let input = Input::read(&manifests::without_objects(documents));
    let cx = &mut Context::new(&input, options, output);
    for &field in &input.bootstraps {
        bootstrap::convert(field, &input, cx);
    }
    for &field in &input.listeners {
        listener::convert(field, cx);
    }
    for (_, field) in cx.route_configs.unused() {
        if input.listeners.is_empty() {
            lone_route_config(field, cx);
        } else {
            field.dropped(
                Impact::Behavior,
                "no converted listener uses it, so it is left out",
            );
        }
    }
    cluster::convert_all(cx);
    for (_, field) in cx.secrets.unused() {
        field.dropped(
            Impact::Behavior,
            "no converted resource uses it, so it is left out",
        );
    }
    add_defaults(cx);
    superseded::report(documents);
    for (name, _) in options
        .cluster_endpoints
        .iter()
        .filter(|(name, _)| !cx.has_cluster(name))
    {
        let consequence = format!(
            "`--cluster-endpoint` names {name:?}, which is not a cluster; correct the name"
        );
        documents
            .iter()
            .take(1)
            .for_each(|it| it.differs(Impact::Routing, &consequence));
    }
}

/// Converts an RDS file that is imported without its listener.
fn lone_route_config<'a>(field: Field<'a>, cx: &mut Context<'a, '_>) {
    field.differs(
        Impact::Routing,
        "its listener and that listener's filters are missing, so the virtual hosts attach to all \
         http listeners; pass the listener's file too",
    );
    let site = routes::Site {
        manager: field,
        route_config: Some(field),
        listener: "http".to_owned(),
        tls: false,
        shares_listener: true,
        port: None,
        trusts_forwarded_for: false,
    };
    for (origin, mut host) in routes::convert(&site, cx).hosts {
        host["listeners"].take();
        cx.output.add(origin, host);
    }
}

fn add_defaults(cx: &mut Context<'_, '_>) {
    let mut telemetry = std::mem::take(&mut cx.telemetry);
    let Some(origin) = telemetry.origin else {
        return;
    };
    origin.differs(
        Impact::Telemetry,
        "access logs and tracing are set in Defaults and cover all listeners; if the mesh has a \
         Defaults, merge the two, because applying this one replaces it",
    );
    let logs = match telemetry.logs.len() {
        1 => telemetry.logs.remove(0),
        _ => json!(telemetry.logs),
    };
    let defaults = json!({ "kind": "Defaults", "access_log": logs, "tracing": telemetry.tracing });
    cx.output.add(origin, compact(defaults));
}
