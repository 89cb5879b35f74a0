//! The progress of key rotations: reading it, waiting for it and reporting it.

use std::fmt;
use std::io::{self, Write};
use std::time::Duration;

use cli_base::client::session::Session;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Report;
use control_api::identity::{CaStatusRequest, CaStatusResponse, RotationStage, RotationStatus};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{fields, service};

/// Covers a rotation that is already in progress, an election, and the requested rotation.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the state of the CA and of the gossip key.
pub(crate) async fn status(session: &Session) -> Result<CaStatusResponse, CommandError> {
    service::read(session, async |mut client| {
        client.ca_status(CaStatusRequest {}).await
    })
    .await
}

/// Polls the status until `is_done`.
pub(crate) async fn wait(
    session: &Session,
    is_done: impl Fn(&CaStatusResponse) -> bool,
) -> Result<(), CommandError> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        // The rotation may drop the root of this command's own certificate.
        session.refresh_credentials().await?;
        match status(session).await {
            Ok(status) if is_done(&status) => return Ok(()),
            Err(error) if error.kind != ErrorKind::Unreachable => return Err(error),
            _ => {}
        }
    }
    Err(CommandError::failed(format!(
        "the rotation has not finished within {} s, and continues; see `skein ca status`",
        WAIT_TIMEOUT.as_secs()
    )))
}

/// The state of one key.
#[derive(Debug, Serialize)]
pub(crate) struct Progress {
    generation: u64,
    oldest_generation: u64,
    stage: &'static str,
    since_unix: u64,
    pending: bool,
}

impl From<RotationStatus> for Progress {
    fn from(status: RotationStatus) -> Self {
        Self {
            generation: status.generation,
            oldest_generation: status.oldest_generation,
            stage: match status.stage() {
                RotationStage::Stable => "stable",
                RotationStage::Introducing => "introducing",
                RotationStage::Retiring => "retiring",
                RotationStage::Unspecified => "unknown",
            },
            since_unix: status.since,
            pending: status.pending,
        }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since = fields::relative_time(self.since_unix);
        write!(
            f,
            "generation {}, {} (changed {since})",
            self.generation, self.stage
        )?;
        if self.pending {
            f.write_str(", a rotation is pending")?;
        }
        Ok(())
    }
}

/// The result of a command that requests a rotation.
#[derive(Debug, Serialize)]
pub(crate) struct RotateReport {
    #[serde(skip)]
    pub(crate) key: &'static str,
    pub(crate) generation: u64,
    /// Whether the command waited until the new key was in use.
    pub(crate) active: bool,
}

impl Report for RotateReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let (key, generation) = (self.key, self.generation);
        if self.active {
            writeln!(out, "{key} {generation} is active")
        } else {
            writeln!(
                out,
                "rotating to {key} {generation}; `skein ca status` shows the progress"
            )
        }
    }
}
