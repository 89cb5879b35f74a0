//! The `errors` view.

use std::ops::RangeInclusive;

use mesh_report::merge;
use mesh_report::report::{FailureQuery, ReportRequest};
use mesh_report::view::{Errors, Origin, ViewError};
use node_mesh::reports::Fetched;
use proxy_config::Kind;

use crate::views::context::Context;
use crate::views::parameters::{Parameters, ROWS_MAX, truncate};

const ROWS: usize = 100;

pub(super) fn request(
    context: &Context,
    parameters: &Parameters,
) -> Result<ReportRequest, ViewError> {
    Ok(ReportRequest {
        failures: Some(query(context, parameters)?),
        ..ReportRequest::default()
    })
}

/// What to ask the nodes for. In a large mesh each sends fewer rows, so that their sum is bounded.
pub(super) fn query(context: &Context, parameters: &Parameters) -> Result<FailureQuery, ViewError> {
    let share = ROWS_MAX.div_ceil(context.status.nodes.len().max(1));
    let host = parameters.text("host");
    let exists = |kind: Kind, namespace: &str, name: &str| {
        let mut all = context.active.resources().of_kind(kind);
        all.any(|it| {
            let id = it.id();
            *id.name.namespace == *namespace && *id.name.name == *name
        })
    };
    Ok(FailureQuery {
        request_id: parameters.text("request_id").map(str::to_owned),
        cluster: parameters.cluster(|namespace, name| {
            exists(Kind::Service, namespace, name) && !exists(Kind::Cluster, namespace, name)
        }),
        host: host.map(|host| host.strip_prefix("default/").unwrap_or(host).to_owned()),
        client_errors: parameters.text("status") != Some("errors"),
        statuses: statuses(parameters)?,
        search: parameters.search(),
        // One more shows whether any are omitted.
        limit: parameters.limit(ROWS)?.min(share) + 1,
    })
}

pub(super) fn build(
    origin: Origin,
    fetched: &Fetched,
    parameters: &Parameters,
) -> Result<Errors, ViewError> {
    let node = parameters.text("node");
    let reports = fetched.reports.iter();
    let reports = reports.filter(|(name, _)| node.is_none_or(|node| node == name.as_str()));
    let mut requests = merge::errors(reports);
    let omitted = truncate(&mut requests, parameters.limit(ROWS)?);
    Ok(Errors {
        origin,
        requests,
        omitted,
    })
}

/// The statuses that the `status` parameter names, such as `503` or `5xx`.
fn statuses(parameters: &Parameters) -> Result<Option<RangeInclusive<u16>>, ViewError> {
    let Some(text) = parameters.text("status").filter(|text| *text != "errors") else {
        return Ok(None);
    };
    let range = match text.strip_suffix("xx") {
        Some(class) => (class.parse::<u16>().ok())
            .filter(|class| (1..=5).contains(class))
            .map(|class| class * 100..=class * 100 + 99),
        None => text.parse().ok().map(|status| status..=status),
    };
    let message = "invalid `status`; use a status such as 503, a class such as 5xx, or errors";
    range
        .map(Some)
        .ok_or_else(|| ViewError::Invalid(message.to_owned()))
}
