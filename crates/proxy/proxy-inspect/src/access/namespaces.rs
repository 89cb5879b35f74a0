//! The protections of the mesh from its teams: the edition, and the restricted namespaces.

use proxy_config::compiled::Edition;
use proxy_config::{ConfigSet, ResourceId};

use super::findings::{Findings, Gap};

pub(super) fn compare(
    first_edition: Edition,
    before: &ConfigSet,
    after: &ConfigSet,
    findings: &mut Findings,
) {
    let id = ResourceId::defaults();
    let [old, new] = [before, after].map(|it| it.edition().unwrap_or(first_edition));
    if new < old {
        let mut text = format!("lowers the edition from {old} to {new}");
        if old >= Edition::V0_5 && new < Edition::V0_5 {
            text += ", so teams need no consent outside their namespaces";
        }
        findings.add_all(&id, vec![Gap::lost("edition", text)], "");
    }
    for name in (before.restricted_namespaces()).filter(|it| !after.restricts(it)) {
        let text = "is no longer restricted: it may connect to the nodes themselves, and its \
                    Listeners serve the hosts of all namespaces";
        let gap = Gap::lost("restricted", text);
        findings.add(&id, &format!("namespace {name}"), gap, "");
    }
}
