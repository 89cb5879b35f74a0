//! `skein endpoints`: the health of every endpoint, with each prober's verdict.

use std::io;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::{ViewQuery, note_missing_nodes, parse_limit, qualified, short_name};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter};
use mesh_report::cause::CauseRow;
use mesh_report::view::{EndpointRow, EndpointState, Endpoints, ViewName};
use serde::Serialize;

use super::figures::{rate, share};

/// Show the health of the endpoints of all clusters
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein endpoints
  skein endpoints --state problems
  skein endpoints shop/cart -o json")]
pub struct EndpointsCommand {
    /// Show only this cluster: NAME or NAMESPACE/NAME
    cluster: Option<String>,
    /// Show only the endpoints in this state; `problems` means unhealthy or ejected
    #[arg(
        long,
        value_name = "STATE",
        value_parser = ["healthy", "unhealthy", "ejected", "unknown", "problems"]
    )]
    state: Option<String>,
    /// Show only the endpoints with this text in their cluster's name or their address
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Maximum number of endpoints; those with problems come first
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = parse_limit())]
    limit: u32,
}

impl MeshCommand for EndpointsCommand {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let query = ViewQuery::new(ViewName::Endpoints)
            .with("cluster", self.cluster.map(|it| qualified(it, session)))
            .with("state", self.state)
            .with("search", self.search)
            .with("limit", Some(self.limit));
        let report = EndpointsReport(query.send(session).await?);
        output.show(&report)?;
        let Endpoints {
            counts, omitted, ..
        } = &report.0;
        output.note(&format!(
            "{} healthy, {} unhealthy, {} ejected, {} without a verdict",
            counts.healthy, counts.unhealthy, counts.ejected, counts.unknown
        ));
        if *omitted > 0 {
            output.note(&format!("{omitted} more are not shown; raise --limit"));
        }
        note_missing_nodes(&report.0.origin, output);
        Ok(())
    }
}

/// The result of `endpoints`.
#[derive(Serialize)]
#[serde(transparent)]
struct EndpointsReport(Endpoints);

impl StyledReport for EndpointsReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let mut table = Table::new(&[
            "CLUSTER",
            "ADDRESS",
            "ZONE",
            "STATE",
            "REQ/S",
            "ERRORS",
            "PROBERS",
            "EJECTED BY",
            "CAUSE",
        ]);
        for endpoint in &self.0.endpoints {
            let state = match endpoint.state {
                EndpointState::Unknown => "UNKNOWN",
                EndpointState::Healthy => "HEALTHY",
                EndpointState::Ejected => "EJECTED",
                EndpointState::Unhealthy => "UNHEALTHY",
            };
            let traffic = &endpoint.traffic;
            table.row([
                short_name(&endpoint.cluster).to_owned(),
                endpoint.address.clone(),
                endpoint.zone.clone(),
                state.to_owned(),
                rate(traffic.requests_per_second),
                share(traffic.errors_per_second, traffic),
                probers(endpoint),
                ejections(endpoint),
                CauseRow::summary(&endpoint.causes),
            ]);
        }
        table.write(out)
    }
}

fn probers(endpoint: &EndpointRow) -> String {
    let verdicts = endpoint.probes.iter().map(|probe| match probe.healthy {
        true => format!("{}:pass", probe.node),
        false => format!("{}:fail", probe.node),
    });
    Vec::from_iter(verdicts).join(",")
}

fn ejections(endpoint: &EndpointRow) -> String {
    let each = endpoint.ejections.iter().map(|ejection| {
        let seconds = ejection.remaining_ms.div_ceil(1000);
        format!("{} ({}, {seconds}s left)", ejection.node, ejection.reason)
    });
    Vec::from_iter(each).join(", ")
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_row_names_each_prober_and_each_ejecting_node() {
        let view = json!({"endpoints": [{
            "cluster": "default/web",
            "address": "10.0.0.1:80",
            "state": "ejected",
            "causes": [{"code": "status_503", "message": "status 503", "nodes": ["n2"]}],
            "probes": [{"node": "n1", "healthy": true}, {"node": "n2", "healthy": false}],
            "ejections": [{"node": "n3", "reason": "consecutive_5xx", "remaining_ms": 1200}],
        }]});
        let (text, _) = rendered(&EndpointsReport(serde_json::from_value(view).unwrap()));
        let row: Vec<_> = text.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(
            row.join(" "),
            "web 10.0.0.1:80 - EJECTED 0 0% n1:pass,n2:fail n3 (consecutive_5xx, 2s left) \
             status 503 (from n2)"
        );
    }
}
