//! The Services whose instances get other settings.

use std::collections::BTreeSet;

use proxy_config::resource::Spec;
use proxy_config::settings::SettingsSpec;
use proxy_config::{ConfigSet, Kind, ResourceId};

use super::result::{NodeSet, Scope};

/// Adds the Settings of `own` that have changed, or that use a changed Secret.
pub(super) fn add(
    own: &ConfigSet,
    other: &ConfigSet,
    changed: &BTreeSet<ResourceId>,
    scope: &mut Scope,
) {
    for resource in own.of_kind(Kind::Settings) {
        let (Spec::Settings(spec), Some(service)) = (&resource.spec, resource.settings_service())
        else {
            continue;
        };
        let references = resource.spec.references(resource.namespace());
        let has_changed_secret = references
            .iter()
            .any(|it| it.target.kind == Kind::Secret && changed.contains(&it.target));
        let nodes = match other.resource(&resource.id()).map(|it| &it.spec) {
            _ if has_changed_secret => None,
            _ if !changed.contains(&resource.id()) => continue,
            Some(Spec::Settings(other)) => overridden_nodes(spec, other),
            _ => None,
        };
        scope.add_settings(service, nodes.unwrap_or_else(|| vec![NodeSet::default()]));
    }
}

/// The nodes of the overrides that `other` lacks at their position; `None` if more than overrides
/// differ.
fn overridden_nodes(own: &SettingsSpec, other: &SettingsSpec) -> Option<Vec<NodeSet>> {
    let overrides = own.overrides.iter().enumerate();
    let differing = overrides.filter(|(index, it)| other.overrides.get(*index) != Some(*it));
    let rest = SettingsSpec {
        overrides: other.overrides.clone(),
        ..own.clone()
    };
    (rest == *other).then(|| {
        differing
            .map(|(_, it)| NodeSet::of(Some(&it.nodes)))
            .collect()
    })
}
