//! Lists the checks for the roots and fallbacks that a change brings to this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_report::report::CheckFinding;
use proxy_config::compiled::{CompiledConfig, Files};

use super::check::{Check, Expected, Test};

pub(super) fn checks(before: &CompiledConfig, after: &CompiledConfig) -> Vec<Check> {
    let earlier = served(before);
    let added = served(after)
        .into_iter()
        .filter(|(subject, _)| !earlier.contains_key(subject));
    let check = |(message, files)| Check {
        subject: CheckFinding {
            message,
            ..CheckFinding::default()
        },
        test: Test::Files(files),
        expected: Expected::ToPass,
    };
    added.map(check).collect()
}

/// The `files` of all routes, by a description of what is checked.
fn served(config: &CompiledConfig) -> BTreeMap<String, Arc<Files>> {
    let routers = config.listeners.values().filter_map(|it| it.router());
    let mut served = BTreeMap::new();
    for router in routers.chain([config.services.router()]) {
        for host in router.virtual_hosts() {
            for files in host.routes().filter_map(|(_, route)| route.action.files()) {
                let fallback = files.fallback.as_deref().unwrap_or_default();
                let subject = format!("{}{fallback} of VirtualHost/{}", files.root, host.name());
                served.insert(subject, files.clone());
            }
        }
    }
    served
}
