//! The mesh-wide protections in the Defaults: closed ports and files, and restricted namespaces.

use proxy_config::resource::{DefaultsSpec, Spec};
use proxy_config::{ConfigSet, ResourceId};

use super::findings::{Findings, Gap};

pub(super) fn compare(before: &ConfigSet, after: &ConfigSet, findings: &mut Findings) {
    let id = ResourceId::defaults();
    let is_lifted = |setting: fn(&DefaultsSpec) -> Option<bool>| {
        spec(before).and_then(setting) == Some(false)
            && spec(after).and_then(setting) != Some(false)
    };
    if is_lifted(|spec| spec.bind_ipv6) {
        let text = "opens the port of every Listener with `bind: \":port\"` to IPv6 clients";
        findings.add_all(&id, vec![Gap::lost("ipv6", text)], "");
    }
    if is_lifted(|spec| spec.links_leave_root) {
        let text = "serves files outside a route's `root` through symbolic links";
        findings.add_all(&id, vec![Gap::lost("links", text)], "");
    }
    for name in (before.restricted_namespaces()).filter(|it| !after.restricts(it)) {
        let text = "is no longer restricted: it may connect to the nodes themselves, and its \
                    Listeners serve the hosts of all namespaces";
        let gap = Gap::lost("restricted", text);
        findings.add(&id, &format!("namespace {name}"), gap, "");
    }
}

fn spec(set: &ConfigSet) -> Option<&DefaultsSpec> {
    match &set.resource(&ResourceId::defaults())?.spec {
        Spec::Defaults(spec) => Some(spec),
        _ => None,
    }
}
