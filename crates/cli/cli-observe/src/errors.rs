//! `skein errors`: the recent failed requests of all nodes, or all that is known about one.

use std::io::{self, Write};

use chrono::DateTime;
use clap::builder::NonEmptyStringValueParser;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::{
    ViewQuery, missing_nodes, note_missing_nodes, parse_limit, qualified, short_name,
};
use cli_base::error::{CommandError, DiagnosticLine};
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter, age};
use mesh_report::view::{ErrorRow, Errors, ViewName};
use serde::Serialize;

use super::figures::latency;

/// How much of a UUID the table shows. It is enough to look the request up.
const SHORT_ID_CHARS: usize = 8;
const UUID_CHARS: usize = 36;

/// Show recent failed requests from all nodes
#[derive(Debug, clap::Args)]
#[command(after_help = "\
An error response that Skein generates has the request's id in its x-request-id header. An upstream
receives the id in the same header, and a client can choose it by sending one.

Examples:
  skein errors
  skein errors --status 5xx --cluster shop/cart
  skein errors 3f2a9c1e")]
pub struct ErrorsCommand {
    /// Show the details of the request with this id, start of an id, or trace id
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    request_id: Option<String>,
    /// Only this status: `503`, `5xx`, or `errors` for all but client errors
    #[arg(long, value_name = "STATUS")]
    status: Option<String>,
    /// Only the requests that this node handled
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Only the requests to this virtual host
    #[arg(long, value_name = "NAME")]
    virtual_host: Option<String>,
    /// Only the requests to this cluster
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Only the requests with this text in any field
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Maximum number of requests; the newest come first
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = parse_limit())]
    limit: u32,
}

impl MeshCommand for ErrorsCommand {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let query = ViewQuery::new(ViewName::Errors)
            .with("request_id", self.request_id.as_ref())
            .with("status", self.status)
            .with("node", self.node)
            .with("host", self.virtual_host.map(|it| qualified(it, session)))
            .with("cluster", self.cluster.map(|it| qualified(it, session)))
            .with("search", self.search)
            .with("limit", Some(self.limit));
        let view: Errors = query.send(session).await?;
        if let Some(id) = &self.request_id
            && view.requests.is_empty()
        {
            let message = format!(
                "no recent failure has the id {id}; the request succeeded, or newer failures have \
                 replaced it"
            );
            let missing = missing_nodes(&view.origin).map(DiagnosticLine::from_text);
            return Err(CommandError {
                diagnostics: missing.collect(),
                ..CommandError::not_found(message)
            });
        }
        let report = ErrorsReport {
            view,
            shows_details: self.request_id.is_some(),
        };
        output.show(&report)?;
        if report.view.omitted > 0 {
            output.note("older failures are not shown; raise --limit");
        }
        note_missing_nodes(&report.view.origin, output);
        Ok(())
    }
}

/// The result of `errors`.
#[derive(Serialize)]
#[serde(transparent)]
struct ErrorsReport {
    view: Errors,
    #[serde(skip)]
    shows_details: bool,
}

impl StyledReport for ErrorsReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        if self.view.requests.is_empty() {
            return writeln!(out, "no recent failures");
        }
        if !self.shows_details {
            return self.table().write(out);
        }
        for (index, request) in self.view.requests.iter().enumerate() {
            if index > 0 {
                writeln!(out)?;
            }
            write_details(request, out)?;
        }
        Ok(())
    }
}

impl ErrorsReport {
    fn table(&self) -> Table {
        let mut table = Table::new(&[
            "AGE", "NODE", "ID", "STATUS", "FLAGS", "CLUSTER", "REQUEST", "REASON",
        ]);
        let now = self.view.origin.time_ms / 1000;
        for request in &self.view.requests {
            let id = &request.request_id;
            let is_uuid = id.len() == UUID_CHARS && id.matches('-').count() == 4;
            table.row([
                age::since(Some(request.time_ms / 1000), now),
                request.node.clone(),
                match is_uuid {
                    true => id.chars().take(SHORT_ID_CHARS).collect(),
                    false => id.clone(),
                },
                status(request),
                request.flags.join(","),
                short_name(&request.cluster).to_owned(),
                summary(request),
                reason(request),
            ]);
        }
        table
    }
}

fn write_details(request: &ErrorRow, out: &mut dyn Write) -> io::Result<()> {
    let time = i64::try_from(request.time_ms).ok();
    let time = time.and_then(DateTime::from_timestamp_millis);
    let attempts = (request.attempts > 0).then(|| request.attempts.to_string());
    let fields = [
        ("request id", request.request_id.clone()),
        ("trace id", request.trace_id.clone().unwrap_or_default()),
        ("time", time.map(|it| it.to_string()).unwrap_or_default()),
        ("node", request.node.clone()),
        ("client", request.client.clone()),
        ("caller", request.caller.clone()),
        ("request", summary(request)),
        ("protocol", request.protocol.clone()),
        ("status", status(request)),
        ("flags", request.flags.join(",")),
        ("reason", reason(request)),
        ("duration", latency(request.duration_ms)),
        ("listener", request.listener.clone()),
        ("virtual host", short_name(&request.virtual_host).to_owned()),
        ("route", request.route.clone()),
        ("cluster", short_name(&request.cluster).to_owned()),
        ("instance", request.instance.clone()),
        ("endpoint", request.endpoint.clone()),
        ("attempts", attempts.unwrap_or_default()),
    ];
    for (name, value) in fields.iter().filter(|(_, value)| !value.is_empty()) {
        writeln!(out, "{name:<14}{value}")?;
    }
    Ok(())
}

fn status(request: &ErrorRow) -> String {
    match (request.status, request.grpc_status) {
        (_, Some(code @ 1..)) => format!("grpc:{code}"),
        (0, _) => String::new(),
        (status, _) => status.to_string(),
    }
}

/// The method and URL of a request, or the protocol, listener and server name of a connection.
fn summary(request: &ErrorRow) -> String {
    let (protocol, listener) = (&request.protocol, &request.listener);
    match (&*request.method, &*request.host) {
        ("", "") => format!("{protocol} to {listener}"),
        ("", host) => format!("{protocol} to {listener} for {host}"),
        (method, host) => format!("{method} {host}{}", request.path),
    }
}

fn reason(request: &ErrorRow) -> String {
    let (kind, address) = match &*request.instance {
        "" => ("upstream", request.endpoint.clone()),
        name => ("instance", locate(name, &request.endpoint)),
    };
    match (&*request.cause, &*request.reason, &*request.endpoint) {
        ("", "", "") => "sent by the route or a filter".to_owned(),
        ("", "", _) => format!("sent by the {kind} {address}"),
        ("", reason, _) => reason.to_owned(),
        (cause, reason, "") => format!("{cause}: {reason}"),
        (cause, reason, _) => format!("{cause}: {reason} ({address})"),
    }
}

/// The endpoint of an instance is `NODE/ADDRESS`, and an instance has its node's name by default.
fn locate(instance: &str, endpoint: &str) -> String {
    match endpoint.split_once('/') {
        Some((node, address)) if node == instance => format!("{instance} at {address}"),
        Some((node, address)) => format!("{instance} on {node} at {address}"),
        None => format!("{instance} at {endpoint}"),
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    const ID: &str = "3f2a9c1e-0000-4000-8000-000000000000";

    fn render(shows_details: bool) -> (String, serde_json::Value) {
        let view = json!({"origin": {"time_ms": 65_000}, "requests": [
            {
                "node": "n1", "time_ms": 62_500, "request_id": ID, "method": "GET", "host": "shop",
                "path": "/\x1b[2J\n", "status": 500, "endpoint": "10.0.0.1:80",
            },
            {"node": "n2", "protocol": "TCP", "listener": "db", "flags": ["UF"], "reason": "no"},
        ]});
        rendered(&ErrorsReport {
            view: serde_json::from_value(view).unwrap(),
            shows_details,
        })
    }

    #[test]
    fn the_table_has_a_line_per_failure_and_json_has_whole_ids() {
        let (text, json) = render(false);
        let words = |line: &str| Vec::from_iter(line.split_whitespace()).join(" ");
        let lines: Vec<_> = text.lines().map(words).collect();
        assert!(lines[1].starts_with("3s n1 3f2a9c1e 500 - - GET shop/"));
        assert!(lines[1].ends_with("sent by the upstream 10.0.0.1:80"));
        assert_eq!(lines[2..], ["1m n2 - - UF - TCP to db no"]);
        assert_eq!(json["requests"][0]["request_id"], ID);
    }

    #[test]
    fn an_instance_names_its_node_once() {
        assert_eq!(locate("a1", "a1/127.0.0.1:80"), "a1 at 127.0.0.1:80");
        assert_eq!(locate("blue", "a1/unix:/s"), "blue on a1 at unix:/s");
    }

    #[test]
    fn details_omit_what_does_not_apply_and_paths_stay_text() {
        let (text, _) = render(true);
        let start = format!("request id    {ID}\ntime          1970-01-01 00:01:02.500 UTC\n");
        assert!(text.starts_with(&start), "{text}");
        assert!(
            !text.contains('\x1b') && !text.contains("cluster"),
            "{text}"
        );
    }
}
