//! The `services` view.

use dashboard::graph::{self, ServicesQuery, ShowCalls};
use mesh_report::report::{Counters, ReportRequest};
use mesh_report::view::{Origin, Services, ViewError};
use proxy_config::compiled::Caller;

use crate::reports::Fetched;
use crate::views::context::Context;
use crate::views::parameters::Parameters;
use crate::views::snapshot::RATE_WINDOW_SECS;

const ROWS: usize = 500;

pub(super) fn request(parameters: &Parameters) -> Result<ReportRequest, ViewError> {
    let observed = parameters.choice("observed", &[("true", true), ("false", false)])?;
    Ok(ReportRequest {
        counters: true,
        recent_secs: Some(RATE_WINDOW_SECS),
        observed: observed.unwrap_or(false),
        ..ReportRequest::default()
    })
}

pub(super) fn build(
    context: &Context,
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
    let mut observed: Vec<_> = reports().flat_map(|it| it.observed.clone()).collect();
    // An Authorization for a Service that was deleted since could not be applied.
    let config = &context.active.compiled.config;
    observed.retain(|call| match call.service.parse() {
        Ok(Caller::Service(name)) => config.services.get(&name).is_some(),
        _ => false,
    });
    observed.sort();
    observed.dedup_by(|next, kept| {
        let is_same = (&next.caller, &next.service) == (&kept.caller, &kept.service)
            && (&next.method, &next.path_prefix) == (&kept.method, &kept.path_prefix);
        if is_same {
            kept.count = kept.count.saturating_add(next.count);
        }
        is_same
    });
    Ok(Services {
        origin,
        observed,
        ..graph::services(config, &total, &recent, &query)
    })
}
