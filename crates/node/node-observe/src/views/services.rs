//! The `services` view.

use dashboard::graph::{self, ServicesQuery, ShowCalls};
use mesh_report::report::{Counters, ReportRequest};
use mesh_report::view::{ObservedRow, Origin, Services, ViewError};
use node_mesh::reports::Fetched;
use node_services::catalog::Catalog;
use proxy_config::compiled::Caller;

use crate::views::context::Context;
use crate::views::keys::Delivery;
use crate::views::parameters::Parameters;
use crate::views::settings;
use crate::views::snapshot::RATE_WINDOW_SECS;

const ROWS: usize = 500;

pub(super) fn request(parameters: &Parameters) -> Result<ReportRequest, ViewError> {
    let observed = parameters.choice("observed", &[("true", true), ("false", false)])?;
    Ok(ReportRequest {
        counters: true,
        settings: true,
        recent_secs: Some(RATE_WINDOW_SECS),
        observed: observed.unwrap_or(false),
        ..ReportRequest::default()
    })
}

pub(super) fn build(
    context: &Context,
    catalog: &Catalog,
    origin: Origin,
    fetched: &Fetched,
    parameters: &Parameters,
) -> Result<Services, ViewError> {
    let choices = [
        ("all", ShowCalls::All),
        ("active", ShowCalls::Active),
        ("denied", ShowCalls::Denied),
    ];
    let focus = parameters.text("focus");
    let query = ServicesQuery {
        search: parameters.search(),
        focus: focus.map(|name| name.strip_prefix("default/").unwrap_or(name).to_owned()),
        show: parameters
            .choice("show", &choices)?
            .unwrap_or(ShowCalls::All),
        limit: parameters.limit(ROWS)?,
    };
    let reports = || fetched.reports.values();
    let total = Counters::sum(reports().map(|report| &report.counters));
    let recent = Counters::sum(reports().map(|report| &report.recent));
    let config = &context.active.compiled.config;
    let observed = reports().flat_map(|report| &report.observed);
    // An Authorization for a Service that was deleted since could not be applied.
    let observed = observed.filter(|call| match call.service.parse() {
        Ok(Caller::Service(name)) => config.services.get(&name).is_some(),
        _ => false,
    });
    let observed = observed.map(|call| ObservedRow {
        caller: call.caller.to_string(),
        service: call.service.to_string(),
        method: call.method.clone(),
        path_prefix: call.path_prefix.clone(),
    });
    let mut observed: Vec<_> = observed.collect();
    observed.sort();
    observed.dedup();
    let view = graph::services(config, &total, &recent, &query);
    let settings = settings::by_service(config, fetched).into_iter();
    let settings = settings.map(|(name, it)| (name.to_string(), it));
    let settings = settings
        .filter(|(name, _)| view.services.iter().any(|it| it.name == *name))
        .collect();
    let failed_probes = Vec::from_iter(settings::probes(fetched).filter(|row| {
        let name = row.report.service.as_str();
        let name = name.strip_prefix("default/").unwrap_or(name);
        row.report.failure.is_some() && view.services.iter().any(|it| it.name == name)
    }));
    let delivery = Delivery::new(context, catalog, fetched);
    let keys = config
        .services
        .values()
        .filter(|it| it.keys.is_some())
        .filter_map(|service| {
            let name = service.name.to_string();
            view.services.iter().find(|it| it.name == name)?;
            Some((name, delivery.of(service)?))
        });
    Ok(Services {
        keys: keys.collect(),
        failed_probes,
        origin,
        observed,
        settings,
        ..view
    })
}
