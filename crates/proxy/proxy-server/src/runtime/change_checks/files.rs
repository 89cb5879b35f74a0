//! Lists the checks for the roots, fallbacks and error pages that a change brings to this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_report::report::CheckFinding;
use proxy_config::compiled::{CompiledConfig, ErrorPages, Files, Protocol};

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

/// The `files` of all routes and error pages, by a description of what is checked.
fn served(config: &CompiledConfig) -> BTreeMap<String, Arc<Files>> {
    let routers = config.listeners.values().filter_map(|it| it.router());
    let mut served = BTreeMap::new();
    let mut add = |files: &Arc<Files>, owner: String| {
        let fallback = files.fallback().unwrap_or_default();
        served.insert(
            format!("{}{fallback} of {owner}", files.root),
            files.clone(),
        );
    };
    for router in routers.chain([config.services.router()]) {
        for (_, route) in router
            .virtual_hosts()
            .into_iter()
            .flat_map(|it| it.routes())
        {
            let pages = route.error_pages.iter().flat_map(page_files);
            for files in pages.chain(route.action.files()) {
                add(files, format!("VirtualHost/{}", route.virtual_host));
            }
            // Only the root must exist.
            if let Some(page) = &route.maintenance {
                let mut root = Files::clone(&page.file);
                root.candidates.clear();
                add(&root.into(), format!("VirtualHost/{}", route.virtual_host));
            }
        }
    }
    for listener in config.listeners.values() {
        if let Protocol::Http(http) = &listener.protocol {
            for files in page_files(&http.error_pages) {
                add(files, format!("Listener/{}", listener.name));
            }
        }
    }
    served
}

fn page_files(pages: &ErrorPages) -> impl Iterator<Item = &Arc<Files>> {
    pages.entries().iter().filter_map(|it| it.file.as_ref())
}
