//! The `instances` view, from this node's registrations and gossip.

use mesh_report::report::ReportRequest;
use mesh_report::view::{Instances, ServiceInstances, ViewError};
use node_config::history::Access;
use node_mesh::reports::{Fetched, Reporters};
use node_services::catalog::Catalog;
use proxy_config::compiled::ResourceName;
use store_mvcc::{Caller, Image};

use crate::views::context::{Context, may_select};
use crate::views::keys::{Delivery, redact};
use crate::views::parameters::Parameters;
use crate::views::settings;

const DEFAULT_LIMIT: usize = 1000;

/// Not cached, because a command may be waiting for a change.
pub(super) async fn fetch(
    reporters: &Reporters,
    parameters: &Parameters,
) -> Result<Fetched, ViewError> {
    if parameters.choice("settings", &[("true", true), ("false", false)])? != Some(true) {
        return Ok(Fetched::default());
    }
    let request = ReportRequest {
        settings: true,
        ..ReportRequest::default()
    };
    Ok(reporters.all(&request).await)
}

pub(super) fn build(
    context: &Context,
    catalog: &Catalog,
    fetched: &Fetched,
    parameters: &Parameters,
    team: Option<&Caller>,
) -> Result<Instances, ViewError> {
    let wanted = parameters.text("service").map(split_name);
    let access = match team {
        Some(caller) => Some(Access::new(context.stored()?, caller)),
        None => None,
    };
    let all = context.active.compiled.config.services.values();
    let mut selected = all.filter(|service| {
        wanted.is_none_or(|wanted| wanted == (&*service.name.namespace, &*service.name.name))
            && access
                .as_ref()
                .is_none_or(|it| it.may_read_namespace(&service.name.namespace))
    });
    let shown = selected.by_ref().take(parameters.limit(DEFAULT_LIMIT)?);
    let mut settings = settings::by_service(&context.active.compiled.config, fetched);
    let delivery = Delivery::new(context, catalog, fetched);
    let mut services = Vec::from_iter(shown.map(|service| ServiceInstances {
        settings: settings.remove(&service.name),
        keys: delivery.of(service),
        ..catalog.describe(service)
    }));
    settings::add_reports(&mut services, fetched);
    if let Some(team) = team {
        for keys in services.iter_mut().filter_map(|it| it.keys.as_mut()) {
            redact(keys, context.stored()?, team);
        }
    }
    let omitted = selected.count();
    if wanted.is_some() && services.len() + omitted == 0 {
        let message = "there is no such service; see `skein services`";
        return Err(ViewError::NotFound(message.to_owned()));
    }
    let mut origin = context.origin_of(fetched);
    if let (Some((namespace, name)), [shown]) = (wanted, &services[..]) {
        let name = ResourceName {
            namespace: namespace.into(),
            name: name.into(),
        };
        let service = context.active.compiled.config.services.get(&name);
        let selector = service.and_then(|it| it.nodes.as_ref());
        origin.missing.retain(|missing| {
            shown.instances.iter().any(|it| it.node == missing.node)
                || selector.is_none_or(|it| may_select(it, &missing.node, context))
        });
    }
    let compared = context
        .image
        .as_ref()
        .filter(|_| !fetched.reports.is_empty());
    Ok(Instances {
        keys_revision: compared.map(Image::revision),
        origin,
        services,
        omitted,
    })
}

/// The namespace and the name in a `service` parameter.
pub(super) fn split_name(service: &str) -> (&str, &str) {
    service.split_once('/').unwrap_or(("default", service))
}
