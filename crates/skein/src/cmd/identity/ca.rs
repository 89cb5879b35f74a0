//! `skein ca`: shows, rotates and adopts the built-in CA.

use std::io::{self, Write};
use std::process::ExitCode;

use control_api::identity::RotateCaRequest;
use serde::Serialize;

use super::rotation::{self, Progress, RotateReport};
use super::{fields, service};
use crate::client::runner::Remote;
use crate::client::session::{MeshCommand, Session};
use crate::cmd::adopt::Adopt;
use crate::error::CommandError;
use crate::output::table::Table;
use crate::output::{Output, Report};

/// Manage the built-in certificate authority
#[derive(Debug, clap::Subcommand)]
pub(crate) enum CaCommand {
    Status(Remote<Status>),
    Rotate(Remote<Rotate>),
    Adopt(Remote<Adopt>),
}

impl CaCommand {
    pub(crate) fn run(self) -> ExitCode {
        match self {
            Self::Status(command) => command.run(),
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
  skein ca status -o json | jq -j '.roots[].certificate' > ca.pem")]
pub(crate) struct Status {}

impl MeshCommand for Status {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let status = rotation::status(session).await?;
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

/// Replace the root and every certificate, without interrupting traffic
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein ca rotate
  skein ca rotate --now --wait    # after the CA's key may have leaked

Nodes, logins and tokens follow the new root by themselves, even if they are offline now.")]
pub(crate) struct Rotate {
    /// Stop trusting the old root within seconds, instead of after one certificate lifetime
    #[arg(long)]
    now: bool,
    /// Wait until the new root signs certificates; with --now, until the old root is dropped
    #[arg(long)]
    wait: bool,
}

impl MeshCommand for Rotate {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let requested = service::write(session, async |mut client| {
            client.rotate_ca(RotateCaRequest { now: self.now }).await
        });
        let generation = requested.await?.generation;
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

impl Report for StatusReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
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
