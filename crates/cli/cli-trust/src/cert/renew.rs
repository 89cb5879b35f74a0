//! `skein cert renew`: obtains a host's certificate now, and waits for the result.

use std::time::{Duration, Instant};

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::Output;
use control_api::certificate::certificates_client::CertificatesClient;
use control_api::certificate::{Certificate, RenewRequest};

use crate::cert::list::{ListReport, fetch};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
const WAIT_MAX: Duration = Duration::from_secs(300);

/// Obtain a new certificate for a host now, and wait for the result
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein cert renew shop.example.com

Certificates renew automatically. Use this after fixing the cause of an error, to skip the back-off,
or to replace a key that may have been exposed. The attempt counts against the CA's rate limits.")]
pub struct Renew {
    /// The host, as `skein cert list` shows it
    host: String,
}

impl MeshCommand for Renew {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let call = |channel| {
            let host = self.host.clone();
            async move {
                let mut client = CertificatesClient::new(channel);
                Ok(client.renew(RenewRequest { host }).await?.into_inner())
            }
        };
        let before = session.store().write(call).await?.certificates;
        let start = Instant::now();
        while start.elapsed() < WAIT_MAX {
            let mut renewed = Vec::new();
            for current in fetch(session).await? {
                if is_renewed(&before, &current)? {
                    renewed.push(current);
                }
            }
            if renewed.len() == before.len() {
                return output.show(&ListReport::new(renewed));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(CommandError::failed(
            "timed out waiting for the certificate; the mesh keeps trying, see `skein cert list`",
        ))
    }
}

/// Whether `current` replaces one of `before`. Fails if its attempt has.
fn is_renewed(before: &[Certificate], current: &Certificate) -> Result<bool, CommandError> {
    let is_same = |old: &&Certificate| old.host == current.host && old.issuer == current.issuer;
    match before.iter().find(is_same) {
        Some(old) if old.serial != current.serial => Ok(true),
        Some(old) if old.failures < current.failures => Err(CommandError::failed(format!(
            "no new certificate for {}: {}; the mesh keeps trying",
            current.host, current.last_error
        ))),
        _ => Ok(false),
    }
}
