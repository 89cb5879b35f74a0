//! Merges the failed requests of several nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use model::NodeName;

use crate::report::{Failure, Report};
use crate::view::ErrorRow;

/// The failures of all reports, newest first.
pub fn errors(reports: &BTreeMap<NodeName, Report>) -> Vec<ErrorRow> {
    let mut rows = Vec::new();
    for (node, report) in reports {
        rows.extend(report.failures.iter().map(|failure| row(node, failure)));
    }
    rows.sort_by_key(|row| Reverse(row.time_ms));
    rows
}

fn row(node: &NodeName, failure: &Failure) -> ErrorRow {
    let text = |name: &Option<Arc<str>>| name.as_deref().unwrap_or_default().to_owned();
    ErrorRow {
        node: node.to_string(),
        time_ms: failure.time_ms,
        request_id: failure.request_id.clone(),
        trace_id: failure.trace_id.clone(),
        client: failure.client.clone(),
        caller: failure.caller.clone().unwrap_or_default(),
        protocol: failure.protocol.clone(),
        method: failure.method.clone(),
        host: failure.authority.clone(),
        path: failure.path.clone(),
        status: failure.status,
        grpc_status: failure.grpc_status,
        is_client_error: failure.is_client_error,
        flags: failure.flags.clone(),
        reason: failure.details.clone(),
        attempts: failure.attempts,
        duration_ms: failure.duration_micros as f64 / 1e3,
        listener: failure.flow.listener.to_string(),
        virtual_host: text(&failure.flow.host),
        route: text(&failure.flow.route),
        cluster: text(&failure.flow.cluster),
        endpoint: failure.endpoint.clone().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failures_of_all_nodes_are_in_one_order() {
        let report = |times: [u64; 2]| Report {
            failures: Vec::from(times.map(|time_ms| Failure {
                time_ms,
                ..Failure::default()
            })),
            ..Report::default()
        };
        let reports = [("n1", report([30, 10])), ("n2", report([40, 20]))];
        let rows = errors(&reports.map(|(node, it)| (node.parse().unwrap(), it)).into());
        let order = rows.iter().map(|row| (row.node.as_str(), row.time_ms));
        assert!(order.eq([("n2", 40), ("n1", 30), ("n2", 20), ("n1", 10)]));
    }
}
