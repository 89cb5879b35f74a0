//! `skein cert list --services`: the certificate that each node holds for each of its services.

use std::io;

use cli_base::client::session::Session;
use cli_base::client::views::{ViewQuery, note_missing_nodes};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter};
use mesh_report::view::{CertificateRow, Certificates, ViewName};
use serde::Serialize;

pub(super) async fn list(session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
    let view: Certificates = ViewQuery::new(ViewName::Certificates).send(session).await?;
    note_missing_nodes(&view.origin, output);
    output.show(&ServicesReport::new(&view.certificates))
}

#[derive(Debug, Serialize)]
struct ServicesReport {
    certificates: Vec<Entry>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Entry {
    service: String,
    node: String,
    state: String,
    expires_unix_seconds: Option<u64>,
    last_error: Option<String>,
}

impl ServicesReport {
    fn new(rows: &[CertificateRow]) -> Self {
        let mut certificates = Vec::new();
        for row in rows.iter().filter(|row| row.kind == "service") {
            // The view merges the certificates that expire in the same second.
            let nodes = row.used_by.iter().filter_map(|it| it.strip_prefix("node "));
            certificates.extend(nodes.map(|node| Entry {
                service: row.name.clone(),
                node: node.to_owned(),
                state: row.state.clone(),
                expires_unix_seconds: row.not_after_ms.map(|time| time / 1000),
                last_error: row.last_error.clone(),
            }));
        }
        certificates.sort();
        Self { certificates }
    }
}

impl StyledReport for ServicesReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let mut table = Table::new(&["SERVICE", "NODE", "STATE", "EXPIRES", "LAST ERROR"]);
        for entry in &self.certificates {
            let expires = entry.expires_unix_seconds.map(tls::date);
            table.row([
                entry.service.clone(),
                entry.node.clone(),
                entry.state.clone(),
                expires.unwrap_or_default(),
                entry.last_error.clone().unwrap_or_default(),
            ]);
        }
        table.write(out)
    }
}
