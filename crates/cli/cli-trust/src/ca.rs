//! `skein ca`: shows, exports, rotates and adopts the built-in CA.

use std::io::{self, Write};
use std::process::ExitCode;

use cli_base::client::identity::Identity;
use cli_base::client::options::Options;
use cli_base::client::quorum;
use cli_base::client::runner::{Remote, run_local};
use cli_base::client::session::{MeshCommand, Session, block_on};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, Report, StyledReport, TextWriter};
use control_api::identity::RotateCaRequest;
use serde::Serialize;

use super::rotation::{self, Progress, RotateReport};
use super::{fields, service};
use crate::adopt::Adopt;

/// Manage the built-in certificate authority
#[derive(Debug, clap::Subcommand)]
pub enum CaCommand {
    Status(Remote<Status>),
    Export(Export),
    Rotate(Remote<Rotate>),
    Adopt(Remote<Adopt>),
}

impl CaCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Status(command) => command.run(),
            Self::Export(command) => run_local(command.options.output, |output| {
                block_on(Box::pin(command.run(output)))
            }),
            Self::Rotate(command) => command.run(),
            Self::Adopt(command) => command.run(),
        }
    }
}

/// Show the trusted roots, and the progress of key rotations
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein ca status
  skein ca status -o json")]
pub struct Status {}

impl MeshCommand for Status {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let status = rotation::status(session).await?;
        quorum::note_loss(session, output).await;
        let roots = status.roots.into_iter().map(|root| Root {
            fingerprint: root.fingerprint,
            active: root.active,
            expires_unix: root.expires_at,
            certificate: root.certificate,
        });
        output.show(&StatusReport {
            trust_domain: status.trust_domain,
            certificate_ttl_seconds: status.certificate_ttl_seconds,
            ca: status.ca.unwrap_or_default().into(),
            gossip: status.gossip.unwrap_or_default().into(),
            roots: roots.collect(),
        })
    }
}

/// Print the trust anchor, by which applications verify the nodes
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein ca export > ca.pem

The file stays valid through rotations, replacements of servers and restores.")]
pub struct Export {
    #[command(flatten)]
    options: Options,
}

impl Export {
    async fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let identity = Identity::select(&self.options)?.ok_or_else(|| {
            CommandError::usage(
                "this needs a login; run `skein login`, or pass --data-dir on a node",
            )
        })?;
        if !identity.renew_unless_removed().await? {
            return Err(CommandError::failed(
                "this identity was removed from the mesh",
            ));
        }
        let anchor = identity.credentials().trust.anchor.ok_or_else(|| {
            CommandError::not_found("the mesh has no trust anchor yet; finish any adoption")
        })?;
        output.show(&ExportReport {
            fingerprint: anchor.certificate.fingerprint().to_string(),
            expires_unix: anchor.certificate.not_after(),
            certificate: anchor.certificate.pem().to_owned(),
        })
    }
}

#[derive(Debug, Serialize)]
struct ExportReport {
    fingerprint: String,
    expires_unix: u64,
    certificate: String,
}

impl Report for ExportReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(self.certificate.as_bytes())
    }
}

/// Replace the root and every certificate, without interrupting traffic
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein ca rotate
  skein ca rotate --now --anchor --wait    # after the CA's key may have leaked

Nodes, logins and tokens follow the new root by themselves, even if they are offline now.")]
pub struct Rotate {
    /// Stop trusting the old root within seconds, instead of after one certificate lifetime
    #[arg(long)]
    now: bool,
    /// Wait until the new root signs certificates; with --now, until the old root is dropped
    #[arg(long)]
    wait: bool,
    /// Make the new root the trust anchor too; applications then need a new `skein ca export`
    #[arg(long)]
    anchor: bool,
}

impl MeshCommand for Rotate {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let request = RotateCaRequest { now: self.now };
        let requested = match self.anchor {
            true => {
                service::write_fleet(session, async |mut it| it.rotate_anchor(request).await).await
            }
            false => service::write(session, async |mut it| it.rotate_ca(request).await).await,
        };
        let generation = requested?.generation;
        if self.wait {
            rotation::wait(session, |status| {
                let ca = status.ca.unwrap_or_default();
                let reached = if self.now {
                    ca.oldest_generation
                } else {
                    ca.generation
                };
                reached >= generation
            })
            .await?;
        }
        output.show(&RotateReport {
            key: "root",
            generation,
            active: self.wait,
        })
    }
}

#[derive(Debug, Serialize)]
struct StatusReport {
    trust_domain: String,
    certificate_ttl_seconds: u64,
    ca: Progress,
    gossip: Progress,
    roots: Vec<Root>,
}

#[derive(Debug, Serialize)]
struct Root {
    fingerprint: String,
    active: bool,
    expires_unix: u64,
    certificate: String,
}

impl StyledReport for StatusReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let ttl = std::time::Duration::from_secs(self.certificate_ttl_seconds);
        writeln!(out, "trust domain:     {}", self.trust_domain)?;
        writeln!(out, "certificate TTL:  {}", proxy_config::Time(ttl))?;
        writeln!(out, "root:             {}", self.ca)?;
        writeln!(out, "gossip key:       {}", self.gossip)?;
        writeln!(out)?;
        let mut table = Table::new(&["ROOT (SHA-256 OF ITS KEY)", "STATE", "EXPIRES"]);
        for root in &self.roots {
            table.row([
                root.fingerprint.clone(),
                if root.active { "active" } else { "trusted" }.to_owned(),
                fields::relative_time(root.expires_unix),
            ]);
        }
        table.write(out)
    }
}
