//! Merges the failed requests of several nodes.
//!
//! A call to a Service has two hops, and the nodes of its caller and its instance each record its
//! failure. It becomes one row: the caller's, with the reason that the instance's node has.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use model::NodeName;

use crate::report::{Failure, Report};
use crate::view::ErrorRow;

/// How long after the first hop's end, or before its start, its second hop may seem to have ended.
/// It covers the offset between two nodes' clocks.
const HOP_MARGIN_MS: u64 = 5_000;

/// The failures of these nodes, newest first.
pub fn errors<'a>(reports: impl IntoIterator<Item = (&'a NodeName, &'a Report)>) -> Vec<ErrorRow> {
    let mut first_hops: HashMap<&str, Vec<Call>> = HashMap::new();
    let (mut second_hops, mut rows) = (Vec::new(), Vec::new());
    for (node, report) in reports {
        for failure in &report.failures {
            let (cluster, row) = (failure.flow.cluster.as_deref(), row(node, failure));
            if failure.is_second_hop() {
                second_hops.push((failure, row));
            } else if cluster.is_some_and(|it| it.contains("/service:")) {
                let calls = first_hops.entry(call_id(failure)).or_default();
                calls.push(Call::new(row));
            } else {
                rows.push(row);
            }
        }
    }
    // Newest first, so that a call meets its last attempt before the earlier ones.
    second_hops.sort_by_key(|(failure, _)| Reverse(failure.time_ms));
    for (second, row) in second_hops {
        let calls = first_hops.get_mut(call_id(second)).into_iter().flatten();
        let calls = calls.filter(|call| call.accepts(&row));
        let nearest = calls.min_by_key(|call| {
            let distance = call.row.time_ms.abs_diff(row.time_ms);
            (!call.lacks_as_last_attempt(&row), distance)
        });
        match nearest {
            Some(call) => call.join(row),
            None => rows.push(row),
        }
    }
    rows.extend(first_hops.into_values().flatten().map(|call| call.row));
    rows.sort_by_cached_key(|it| (Reverse(it.time_ms), it.node.clone(), it.request_id.clone()));
    rows
}

/// A first hop. It takes one second hop for each of its attempts, so that it hides no other call.
struct Call {
    row: ErrorRow,
    has_last_attempt: bool,
    /// The earlier attempts that have no second hop yet.
    unmatched_attempts: u32,
}

impl Call {
    fn new(row: ErrorRow) -> Self {
        Self {
            has_last_attempt: false,
            unmatched_attempts: row.attempts.saturating_sub(1),
            row,
        }
    }

    fn accepts(&self, second: &ErrorRow) -> bool {
        is_same_call(&self.row, second)
            && (self.unmatched_attempts > 0 || self.lacks_as_last_attempt(second))
    }

    fn lacks_as_last_attempt(&self, second: &ErrorRow) -> bool {
        !self.has_last_attempt && is_last_attempt(&self.row, second)
    }

    /// Only the instance's node knows why it sent no response of the instance. If it sent none at
    /// all, the caller's node has given up, and knows why.
    fn join(&mut self, second: ErrorRow) {
        if self.lacks_as_last_attempt(&second) {
            self.has_last_attempt = true;
            if second.status != 0 && !second.reason.is_empty() {
                (self.row.reason, self.row.cause) = (second.reason, second.cause);
            }
        } else {
            self.unmatched_attempts -= 1;
        }
        self.row.caller = second.caller;
    }
}

/// What both hops of a call have in common. A TCP connection has no id on its caller's node.
fn call_id(failure: &Failure) -> &str {
    if failure.method == "CONNECT" {
        return "";
    }
    &failure.request_id
}

/// The id alone does not show it: clients may repeat one, and services pass theirs on.
fn is_same_call(first: &ErrorRow, second: &ErrorRow) -> bool {
    let started_ms = first.time_ms.saturating_sub(first.duration_ms as u64);
    let during =
        started_ms.saturating_sub(HOP_MARGIN_MS)..=first.time_ms.saturating_add(HOP_MARGIN_MS);
    let is_same_caller = match (first.caller.as_str(), first.request_id.as_str()) {
        // The record of a TCP connection names no caller.
        ("", "") => true,
        ("", _) => second.caller == "edge",
        (caller, _) => second.caller == caller,
    };
    // A call that the instance's node rejects has no cluster there.
    let is_same_service = match second.cluster.as_str() {
        "" => is_last_attempt(first, second),
        cluster => first.cluster == cluster,
    };
    during.contains(&second.time_ms) && is_same_caller && is_same_service
}

/// Whether the last attempt of `first` went to the node of `second`.
fn is_last_attempt(first: &ErrorRow, second: &ErrorRow) -> bool {
    let node = first.endpoint.split_once('/').map(|(node, _)| node);
    node == Some(second.node.as_str())
}

fn row(node: &NodeName, failure: &Failure) -> ErrorRow {
    let text = |name: &Option<Arc<str>>| name.as_deref().unwrap_or_default().to_owned();
    // The instance's node has only its address, which callers know by that node's name.
    let endpoint = match &failure.endpoint {
        Some(address) if failure.is_second_hop() => format!("{node}/{address}"),
        endpoint => endpoint.clone().unwrap_or_default(),
    };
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
        cause: failure.cause.map(|it| it.to_string()).unwrap_or_default(),
        attempts: failure.attempts,
        duration_ms: failure.duration_micros as f64 / 1e3,
        listener: failure.flow.listener.to_string(),
        virtual_host: text(&failure.flow.host),
        route: text(&failure.flow.route),
        cluster: failure.cluster().unwrap_or_default().into_owned(),
        endpoint,
        instance: failure.instance.clone().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::cause::Cause;
    use crate::report::{FlowKey, SERVICE_PORT};

    fn merged(on_n1: Vec<Failure>, on_n2: Vec<Failure>) -> Vec<ErrorRow> {
        let report = |(node, failures): (&str, _)| {
            let report = Report {
                failures,
                ..Report::default()
            };
            (node.parse::<NodeName>().unwrap(), report)
        };
        errors(&BTreeMap::from([("n1", on_n1), ("n2", on_n2)].map(report)))
    }

    /// The two records of a request from the edge to which `web` on n2 has responded with 500.
    fn hops(id: &str, time_ms: u64) -> [Failure; 2] {
        let hop = |listener: &str, cluster: &str, endpoint: &str| Failure {
            time_ms,
            flow: FlowKey {
                listener: listener.into(),
                cluster: Some(cluster.into()),
                ..FlowKey::default()
            },
            endpoint: Some(endpoint.to_owned()),
            request_id: id.to_owned(),
            status: 500,
            ..Failure::default()
        };
        let mut first = hop("http", "default/service:web", "n2/127.0.0.1:80");
        let mut second = hop(SERVICE_PORT, "default/local:web", "127.0.0.1:80");
        (first.instance, second.caller) = (Some("blue".to_owned()), Some("edge".to_owned()));
        [first, second]
    }

    #[test]
    fn the_failures_of_all_nodes_are_in_one_order() {
        let at = |time_ms| Failure {
            time_ms,
            ..Failure::default()
        };
        let rows = merged(vec![at(30), at(10)], vec![at(40), at(20)]);
        let order = rows.iter().map(|row| (row.node.as_str(), row.time_ms));
        assert!(order.eq([("n2", 40), ("n1", 30), ("n2", 20), ("n1", 10)]));
    }

    #[test]
    fn a_call_is_one_row_with_the_reason_of_the_instances_node() {
        let [mut first, mut second] = hops("a", 100_000);
        first.attempts = 2;
        (second.details, second.cause) = ("no".to_owned(), Some(Cause::ConnectionRefused));
        let [row] = &merged(vec![first.clone()], vec![second.clone(), second.clone()])[..] else {
            panic!("not one row");
        };
        let shown = [&row.node, &row.instance, &row.reason, &row.cause];
        assert_eq!(shown, ["n1", "blue", "no", "connection refused"]);

        // The instance's node sees only that the caller's has timed out.
        second.status = 0;
        assert_eq!(merged(vec![first], vec![second])[0].reason, "");
    }

    #[test]
    fn an_earlier_attempt_at_the_same_node_does_not_explain_the_last_one() {
        let [mut first, last] = hops("a", 100_000);
        let [_, mut earlier] = hops("a", 99_990);
        (earlier.status, earlier.details) = (503, "no".to_owned());
        (first.attempts, earlier.cause) = (2, Some(Cause::ConnectionRefused));
        let rows = merged(vec![first], vec![last, earlier]);
        let shown = rows.iter().map(|it| (it.status, &*it.reason, &*it.cause));
        assert!(shown.eq([(500, "", "")]), "{rows:?}");
    }

    #[test]
    fn a_call_hides_no_more_second_hops_than_it_had_attempts() {
        // The other callers' nodes have not responded, or have succeeded with a retry.
        let [first, second] = hops("a", 100_000);
        assert_eq!(
            merged(vec![first.clone()], vec![second.clone(); 3]).len(),
            3
        );

        let elsewhere = Failure {
            endpoint: Some("n3/127.0.0.1:80".to_owned()),
            ..first
        };
        assert_eq!(merged(vec![elsewhere], vec![second]).len(), 2);
    }

    #[test]
    fn each_call_of_a_burst_with_one_id_gets_its_reason() {
        let [first, mut second] = hops("a", 100_000);
        second.details = "no".to_owned();
        let rows = merged(vec![first; 3], vec![second; 3]);
        assert!(rows.iter().map(|it| &*it.reason).eq(["no"; 3]), "{rows:?}");
    }

    #[test]
    fn a_second_hop_without_a_first_is_listed_under_its_service() {
        let [_, second] = hops("a", 100_000);
        let row = &merged(Vec::new(), vec![second])[0];
        let shown = [&row.cluster, &row.endpoint];
        assert_eq!(shown, ["default/service:web", "n2/127.0.0.1:80"]);
    }

    #[test]
    fn other_calls_with_the_same_id_keep_their_rows() {
        let changes: [fn(&mut Failure); 4] = [
            |it| it.time_ms += 60_000,
            |it| it.caller = Some("cart".to_owned()),
            |it| it.flow.cluster = Some("default/local:db".into()),
            |it| it.request_id.push('b'),
        ];
        for change in changes {
            let [first, mut second] = hops("a", 100_000);
            change(&mut second);
            assert_eq!(merged(vec![first], vec![second]).len(), 2);
        }
        let [[a, b], [c, d]] = [100_000, 100_010].map(|time_ms| hops("a", time_ms));
        assert_eq!(merged(vec![a, c], vec![b, d]).len(), 2);
    }

    #[test]
    fn a_denied_tcp_connection_is_one_row_with_its_caller() {
        let [mut first, mut second] = hops("a", 100_000);
        first.request_id.clear();
        (second.method, second.details) = ("CONNECT".to_owned(), "denied".to_owned());
        (second.flow.cluster, second.caller) = (None, Some("cart".to_owned()));
        let mut other = second.clone();
        (other.time_ms, other.caller) = (99_999, Some("batch".to_owned()));
        let rows = merged(vec![first], vec![other, second]);
        let shown = rows.iter().map(|it| (&*it.node, &*it.caller, &*it.reason));
        assert!(shown.eq([("n1", "cart", "denied"), ("n2", "batch", "denied")]));
    }
}
