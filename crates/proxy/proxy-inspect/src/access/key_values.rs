//! The prefixes that are no longer declared as JSON, whose followers would take `"false"` for true.

use proxy_config::resource::Spec;
use proxy_config::{ConfigSet, Kind, Resource, ResourceId};

use super::REMOVED_FIELD;
use super::findings::{Findings, Gap};

pub(super) fn compare(
    before: &ConfigSet,
    after: &ConfigSet,
    changed: &[ResourceId],
    findings: &mut Findings,
) {
    for id in changed.iter().filter(|it| it.kind == Kind::KeyPolicy) {
        let Some(prefix) = before.resource(id).and_then(|it| json_prefix(it)) else {
            continue;
        };
        let mut kept = (after.of_kind(Kind::KeyPolicy)).filter_map(|it| json_prefix(it));
        if !kept.any(|it| prefix.starts_with(it)) {
            let text = "is removed, so programs would get `false` as text, and strings in quotes";
            let gap = Gap::lost(REMOVED_FIELD, text);
            findings.add(id, &format!("{id} values"), gap, prefix);
        }
    }
}

fn json_prefix(resource: &Resource) -> Option<&str> {
    match &resource.spec {
        Spec::KeyPolicy(spec) if spec.values.is_some() => Some(&spec.prefix),
        _ => None,
    }
}
