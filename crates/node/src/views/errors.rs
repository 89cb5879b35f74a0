//! The `errors` view.

use std::ops::RangeInclusive;

use mesh_report::merge;
use mesh_report::report::{FailureQuery, ReportRequest};
use mesh_report::view::{Errors, Origin, ViewError};

use crate::reports::Fetched;
use crate::views::context::Context;
use crate::views::parameters::{Parameters, truncate};
use crate::views::snapshot::lifetime;

const ROWS: usize = 100;
/// A failure costs about as much to fetch as this many entries of a snapshot.
const ENTRIES_PER_ROW: usize = 4;

/// What to ask the nodes for. They filter by what they can; for the rest they must send everything
/// that they have kept.
pub(super) fn request(parameters: &Parameters) -> Result<ReportRequest, ViewError> {
    let is_filtered_here = statuses(parameters)?.is_some() || !parameters.search().is_empty();
    let host = parameters.text("host");
    let query = FailureQuery {
        request_id: parameters.text("request_id").map(str::to_owned),
        cluster: parameters.cluster(),
        host: host.map(|host| host.strip_prefix("default/").unwrap_or(host).to_owned()),
        client_errors: parameters.text("status") != Some("errors"),
        limit: match is_filtered_here {
            true => usize::MAX,
            // One more shows whether any are omitted.
            false => parameters.limit(ROWS)? + 1,
        },
    };
    Ok(ReportRequest {
        failures: Some(query),
        ..ReportRequest::default()
    })
}

pub(super) fn build(
    context: &Context,
    fetched: &Fetched,
    parameters: &Parameters,
) -> Result<Errors, ViewError> {
    let (statuses, search) = (statuses(parameters)?, parameters.search());
    let node = parameters.text("node");
    let mut requests = merge::errors(&fetched.reports);
    let origin = Origin {
        refresh_ms: lifetime(requests.len() * ENTRIES_PER_ROW).as_millis() as u64,
        ..context.origin_of(fetched)
    };
    requests.retain(|row| {
        node.is_none_or(|node| node == row.node)
            && statuses.as_ref().is_none_or(|it| it.contains(&row.status))
            && row.matches(&search)
    });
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
