//! `skein xds clients`, and the part of `skein status` that summarizes it.

use std::io::{self, Write};

use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::{ViewQuery, note_missing_nodes, parse_limit};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter, age};
use mesh_report::view::{ViewName, Xds, XdsClientState};
use serde::Serialize;

/// List the connected xDS clients, their NACKs, and the settings that they do not get
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein xds clients
  skein xds clients -o json | jq '.clients[] | select(.state != \"synced\")'

States:
  SYNCED   has acknowledged the config that its server runs
  PENDING  has yet to acknowledge an update
  NACK     has rejected an update, and keeps its previous config; the errors are listed")]
pub struct Clients {
    /// Maximum number of clients; those with a problem come first
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = parse_limit())]
    limit: u32,
}

impl MeshCommand for Clients {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let report = ClientsReport(fetch(session, self.limit).await?);
        output.show(&report)?;
        let view = &report.0;
        note_missing_nodes(&view.origin, output);
        if view.servers.is_empty() {
            output.note("no running server has an xDS port; start one with --xds-addr");
        } else if view.omitted > 0 {
            let omitted = view.omitted;
            output.note(&format!("{omitted} more are not shown; raise --limit"));
        }
        Ok(())
    }
}

pub(crate) async fn fetch(session: &Session, limit: u32) -> Result<Xds, CommandError> {
    let query = ViewQuery::new(ViewName::Xds).with("limit", Some(limit));
    query.send(session).await
}

/// The result of `xds clients`.
#[derive(Serialize)]
struct ClientsReport(Xds);

impl StyledReport for ClientsReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        out.wrap_lines();
        write_clients(&self.0, out)?;
        for setting in self.0.unsupported.iter().filter(|it| !it.refuses) {
            writeln!(out, "warning: {}", setting.problem())?;
        }
        Ok(())
    }
}

/// Writes the section of `skein status`.
pub(crate) fn write_summary(view: &Xds, out: &mut TextWriter<'_>) -> io::Result<()> {
    let servers = view.servers.iter();
    let servers = servers.map(|it| format!("{} on {} ({})", it.clients, it.node, it.address));
    writeln!(out, "xDS clients: {}", Vec::from_iter(servers).join(", "))?;
    if !view.clients.is_empty() {
        write_clients(view, out)?;
    }
    if view.omitted > 0 {
        writeln!(out, "and {} more; see `skein xds clients`", view.omitted)?;
    }
    Ok(())
}

fn write_clients(view: &Xds, out: &mut TextWriter<'_>) -> io::Result<()> {
    let mut table = Table::new(&[
        "CLIENT",
        "STATE",
        "CONFIG",
        "KIND",
        "PROTOCOL",
        "SERVER",
        "SINCE",
        "ADDRESS",
        "IDENTITY",
        "LISTENERS",
    ]);
    for row in &view.clients {
        let client = &row.client;
        let state = match row.state {
            XdsClientState::Synced => "SYNCED",
            XdsClientState::Pending => "PENDING",
            XdsClientState::Nack => "NACK",
        };
        let revision = client.config_revision.map(|it| it.to_string());
        table.row([
            client.id.clone(),
            state.to_owned(),
            revision.unwrap_or_default(),
            client.kind.clone(),
            client.protocol.clone(),
            row.node.clone(),
            age::since(Some(client.connected_ms / 1000), view.origin.time_ms / 1000),
            client.address.clone(),
            client.identity.clone().unwrap_or_default(),
            client
                .listeners
                .map(|it| it.to_string())
                .unwrap_or_default(),
        ]);
    }
    table.write(out)?;
    view.problems()
        .try_for_each(|line| writeln!(out, "{line}"))?;
    (view.warnings())
        .try_for_each(|(problem, remedy)| writeln!(out, "warning: {problem}; {remedy}"))
}
