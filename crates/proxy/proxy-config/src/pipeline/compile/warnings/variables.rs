//! Finds the variables of Settings that `skein run` refuses by default.

use std::collections::BTreeSet;

use proxy_syntax::Diagnostic;

use crate::kind::resource::{Resource, ResourceId};
use crate::kind::settings::names::is_protected_variable;
use crate::kind::{Kind, Spec};
use crate::pipeline::set::ConfigSet;

/// The warnings about the variables of `resource` that one of `ids` supplies.
pub(super) fn protected(
    resource: &Resource,
    set: &ConfigSet,
    ids: &BTreeSet<ResourceId>,
) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    let Spec::Settings(spec) = &resource.spec else {
        return warnings;
    };
    let mut check = |path: &str, name: &str| {
        if is_protected_variable(name) {
            let text = format!(
                "{name} can load code or redirect a command, so `skein run` refuses these settings \
                 by default; remove it, or start every instance with `--settings-env '*,{name}'`"
            );
            warnings.push(resource.diagnostic(path, &text));
        }
    };
    let is_touched = ids.contains(&resource.id());
    for entry in spec.entries().filter(|it| is_touched && !it.is_file) {
        check(&entry.path(), entry.name);
    }
    for (index, source) in spec.env_from.iter().enumerate() {
        let id = ResourceId {
            kind: Kind::Secret,
            name: source.secret.within(resource.namespace()),
        };
        if (is_touched || ids.contains(&id))
            && let Some(Spec::Secret(secret)) = set.resource(&id).map(|it| &it.spec)
        {
            let path = format!("env_from[{index}]");
            secret.values.keys().for_each(|name| check(&path, name));
        }
    }
    warnings
}
