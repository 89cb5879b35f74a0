//! Finds the header variables, header names and log operators that older versions reject. They are
//! part of a text or a key, so the schema has no version for them.

use crate::kind::Spec;
use crate::policy::access_log::operator::Operator;
use crate::policy::access_log::{AccessLog, AccessLogsSpec};
use crate::policy::headers::secret::OrSecret;
use crate::policy::headers::template::Variable;
use crate::policy::headers::{HeadersSpec, is_forwarding_edit};

/// The path of each field that has one, with the variable's name.
type Found = Vec<(String, &'static str)>;

pub(super) fn new_in_0_3(spec: &Spec) -> Found {
    match spec {
        Spec::Defaults(spec) => spec.access_log.iter().flat_map(in_logs).collect(),
        _ => at_each_level(spec, in_headers),
    }
}

/// The paths of the edits of `x-forwarded-for` and `x-forwarded-proto`.
pub(super) fn forwarding_edits(spec: &Spec) -> Vec<String> {
    at_each_level(spec, |headers, prefix| {
        let mut paths = Vec::new();
        for (field, values) in headers.request.iter().flat_map(|it| it.writes()) {
            let names = values.keys().filter(|name| is_forwarding_edit(field, name));
            paths.extend(names.map(|name| format!("{prefix}headers.request.{field}.{name}")));
        }
        paths
    })
}

fn at_each_level<T>(spec: &Spec, find: impl Fn(&HeadersSpec, &str) -> Vec<T>) -> Vec<T> {
    match spec {
        Spec::Listener(spec) => find(&spec.headers, ""),
        Spec::Cluster(spec) => find(&spec.headers, ""),
        Spec::VirtualHost(spec) => {
            let mut found = find(&spec.headers, "");
            for (index, route) in spec.routes.iter().enumerate() {
                found.extend(find(&route.headers, &format!("routes[{index}].")));
            }
            found
        }
        _ => Vec::new(),
    }
}

fn in_logs(spec: &AccessLogsSpec) -> Found {
    let logs = spec.compile();
    let operators = logs.iter().flat_map(AccessLog::operators);
    operators
        .filter(|it| matches!(it, Operator::Certificate(field) if field.is_new_in_0_3()))
        .filter_map(|it| Some(("access_log".to_owned(), it.name()?)))
        .collect()
}

fn in_headers(spec: &HeadersSpec, prefix: &str) -> Found {
    let mut found = Vec::new();
    for (side, edits) in [("request", &spec.request), ("response", &spec.response)] {
        for (field, values) in edits.iter().flat_map(|it| it.writes()) {
            for (header, value) in values {
                if let OrSecret::Text(template) = value
                    && let Some(name) = template.find_variable(Variable::is_new_in_0_3)
                {
                    found.push((format!("{prefix}headers.{side}.{field}.{header}"), name));
                }
            }
        }
    }
    found
}
