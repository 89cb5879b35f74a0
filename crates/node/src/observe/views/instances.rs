//! The `instances` view, from this node's registrations and gossip.

use mesh_report::view::{Instances, ViewError};

use crate::observe::views::context::Context;
use crate::observe::views::parameters::Parameters;
use crate::services::catalog::Catalog;

const DEFAULT_LIMIT: usize = 1000;

pub(super) fn build(
    context: &Context,
    catalog: &Catalog,
    parameters: &Parameters,
) -> Result<Instances, ViewError> {
    let wanted = parameters.text("service").map(|name| {
        // A name without a namespace is in the default one.
        name.split_once('/').unwrap_or(("default", name))
    });
    let all = context.active.compiled.config.services.values();
    let mut selected = all.filter(|service| {
        wanted.is_none_or(|wanted| wanted == (&*service.name.namespace, &*service.name.name))
    });
    let shown = selected.by_ref().take(parameters.limit(DEFAULT_LIMIT)?);
    let services: Vec<_> = shown.map(|service| catalog.describe(service)).collect();
    let omitted = selected.count();
    if wanted.is_some() && services.len() + omitted == 0 {
        let message = "there is no such service; see `skein services`";
        return Err(ViewError::NotFound(message.to_owned()));
    }
    Ok(Instances {
        origin: context.origin.clone(),
        services,
        omitted,
    })
}
