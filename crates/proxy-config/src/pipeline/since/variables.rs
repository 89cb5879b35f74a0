//! Finds the header variables and log operators that version 0.2 lacks. They are part of a text, so
//! the schema has no version for them.

use crate::kind::Spec;
use crate::policy::access_log::operator::Operator;
use crate::policy::access_log::{AccessLog, AccessLogsSpec};
use crate::policy::headers::HeadersSpec;
use crate::policy::headers::secret::OrSecret;
use crate::policy::headers::template::Variable;

/// The path of each field that has one, with the variable's name.
type Found = Vec<(String, &'static str)>;

pub(super) fn new_in_0_3(spec: &Spec) -> Found {
    match spec {
        Spec::Defaults(spec) => spec.access_log.iter().flat_map(in_logs).collect(),
        Spec::Listener(spec) => in_headers(&spec.headers, ""),
        Spec::Cluster(spec) => in_headers(&spec.headers, ""),
        Spec::VirtualHost(spec) => {
            let mut found = in_headers(&spec.headers, "");
            for (index, route) in spec.routes.iter().enumerate() {
                found.extend(in_headers(&route.headers, &format!("routes[{index}].")));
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
