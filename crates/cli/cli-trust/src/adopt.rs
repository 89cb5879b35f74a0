//! `skein ca adopt`: moves a running mesh to the built-in CA.

use std::io::{self, Write};
use std::time::Duration;

use cli_base::client::options::duration;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter};
use control_api::identity::adoption_client::AdoptionClient;
use control_api::identity::{AdoptRequest, AdoptResponse};
use mesh_identity::TrustDomain;
use serde::Serialize;
use store_client::ClientError;
use tokio::time::{Instant, sleep};
use tonic::{Code, Response};

/// How long the members get to create their certificates before the progress is shown.
const ENROLLMENT_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Move a mesh that was started without the built-in CA to it, without downtime
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein ca adopt                      # creates the CA; run it again to see the progress
  sudo systemctl restart skein        # on one node at a time, with the same flags
  skein ca adopt --finish --data-dir /var/lib/skein

An adoption cannot be undone. After --finish, every client needs TLS and credentials.")]
pub struct Adopt {
    /// Trust domain of the mesh's SPIFFE ids [default: random]
    #[arg(long, value_name = "DOMAIN", conflicts_with = "finish")]
    trust_domain: Option<TrustDomain>,
    /// Lifetime of the certificates that the CA issues [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with = "finish")]
    certificate_ttl: Option<Duration>,
    /// Enable authentication, and stop accepting the old peer certificates and plaintext
    #[arg(long)]
    finish: bool,
}

impl MeshCommand for Adopt {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let request = AdoptRequest {
            trust_domain: self
                .trust_domain
                .map(|it| it.to_string())
                .unwrap_or_default(),
            // 0 would select the default.
            certificate_ttl_seconds: self.certificate_ttl.map_or(0, |ttl| ttl.as_secs().max(1)),
            finish: self.finish,
        };
        let deadline = Instant::now() + ENROLLMENT_WAIT;
        let mut progress = adopt(session, &request).await?;
        while !progress.enrolling.is_empty() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            progress = adopt(session, &request).await?;
        }
        output.show(&AdoptReport::from(progress))
    }
}

/// The call is idempotent, so it may be repeated on another server.
async fn adopt(session: &Session, request: &AdoptRequest) -> Result<AdoptResponse, CommandError> {
    let call = |channel| async move { AdoptionClient::new(channel).adopt(request.clone()).await };
    let response = session.store().read(call).await;
    response.map(Response::into_inner).map_err(command_error)
}

fn command_error(error: ClientError) -> CommandError {
    let kind = match &error {
        ClientError::Answered { code, .. } => match code {
            Code::FailedPrecondition => ErrorKind::Refused,
            Code::InvalidArgument => ErrorKind::Usage,
            _ => return error.into(),
        },
        _ => return error.into(),
    };
    CommandError::new(kind, CommandError::from(error).message)
}

#[derive(Debug, Serialize)]
struct AdoptReport {
    trust_domain: String,
    finished: bool,
    enrolling: Vec<String>,
    awaiting_restart: Vec<String>,
    restarted: Vec<String>,
}

impl From<AdoptResponse> for AdoptReport {
    fn from(progress: AdoptResponse) -> Self {
        Self {
            trust_domain: progress.trust_domain,
            finished: progress.finished,
            enrolling: progress.enrolling,
            awaiting_restart: progress.awaiting_restart,
            restarted: progress.restarted,
        }
    }
}

impl StyledReport for AdoptReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let domain = &self.trust_domain;
        if self.finished {
            writeln!(
                out,
                "the mesh uses the built-in CA, with the trust domain {domain}"
            )?;
            return writeln!(
                out,
                "its nodes need no gossip key file and no peer TLS flags"
            );
        }
        writeln!(
            out,
            "adopting the built-in CA, with the trust domain {domain}"
        )?;
        writeln!(out)?;
        let mut table = Table::new(&["MEMBER", "STATE"]);
        for (names, state) in [
            (&self.enrolling, "has no certificate yet"),
            (&self.awaiting_restart, "needs a restart"),
            (&self.restarted, "restarted"),
        ] {
            for name in names {
                table.row([name.clone(), state.to_owned()]);
            }
        }
        table.write(out)?;
        writeln!(out)?;
        let next = if !self.enrolling.is_empty() {
            "start the members that have no certificate, or check their logs"
        } else if !self.awaiting_restart.is_empty() {
            "restart those members one at a time, with the same flags"
        } else {
            "give every client TLS and credentials, then run `skein ca adopt --finish --data-dir \
             DIR` on a node"
        };
        writeln!(out, "next: {next}")
    }
}
