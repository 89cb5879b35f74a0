//! `skein secret`: creates Secrets, and rotates the data key that seals them.
//!
//! `rotate-key` never sees a key. The nodes generate it and reseal the Secrets, even if the command
//! exits early.

mod create;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use cli_base::client::recovery_key::warn_of_obsolete_keys;
use cli_base::client::runner::Remote;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Output, Report};
use control_api::v1;
use model::CONFIG_PREFIX;
use proxy_config::{Kind, ResourceId, parse_value};
use serde::Serialize;
use store_api::etcdserverpb::{RangeRequest, RangeResponse};
use store_client::prefix_end;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Give up if no Secret is resealed for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Create Secrets, and rotate the data key that seals them
#[derive(Debug, clap::Subcommand)]
pub enum SecretCommand {
    Create(Box<Remote<create::Create>>),
    RotateKey(Box<Remote<RotateKey>>),
}

impl SecretCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Create(command) => command.run(),
            Self::RotateKey(command) => command.run(),
        }
    }
}

/// Generate a new data key, reseal all Secrets, and delete the old key
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein secret rotate-key

Rotate the key if the `data-keys` file, or a disk that holds it, may have been exposed. Traffic and
certificates are unaffected, and the rotation continues if this command or a node stops halfway.
Each node deletes the old key about 15 s after it last needs it. The recovery key restores
snapshots from before and after the rotation.")]
pub struct RotateKey {}

impl MeshCommand for RotateKey {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let config = async || {
            let request = RangeRequest {
                key: CONFIG_PREFIX.into(),
                range_end: prefix_end(CONFIG_PREFIX.as_bytes()),
                ..Default::default()
            };
            session.store().range(request).await
        };
        // Wait for the old keys to be unused, not for the new one: a concurrent rotation may
        // replace it.
        let before = sealed_secrets(&config().await?);
        let old: BTreeSet<String> = before.into_iter().map(|(_, sealed_by)| sealed_by).collect();
        let v1::RotateDataKeyResponse { key_id } = session.rotate_data_key().await?;
        warn_of_obsolete_keys(session, output).await;
        let (mut last, mut last_progress) = (usize::MAX, Instant::now());
        loop {
            let (remaining, done): (Vec<_>, Vec<_>) = sealed_secrets(&config().await?)
                .into_iter()
                .partition(|(_, sealed_by)| old.contains(sealed_by));
            if remaining.is_empty() {
                output.progress("");
                let secrets = done
                    .iter()
                    .filter(|(_, sealed_by)| *sealed_by == key_id)
                    .count();
                return output.show(&RotatedReport { key_id, secrets });
            }
            if remaining.len() != last {
                (last, last_progress) = (remaining.len(), Instant::now());
            } else if last_progress.elapsed() > STALL_TIMEOUT {
                output.progress("");
                let remaining: Vec<String> =
                    remaining.into_iter().map(|(secret, _)| secret).collect();
                return Err(CommandError::failed(format!(
                    "data key {key_id} was created, but these Secrets are not resealed yet: {}; \
                     the mesh keeps trying, and the leader's log has the cause. If a Secret's \
                     data key is lost, apply the Secret again with its private key or values",
                    remaining.join(", ")
                )));
            }
            output.progress(&format!("{} Secrets left to reseal", remaining.len()));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns each Secret that has a sealed private key or values, with the id of its data key. All
/// values of a Secret are resealed in one write.
fn sealed_secrets(config: &RangeResponse) -> Vec<(String, String)> {
    let found = config.kvs.iter().filter_map(|entry| {
        let key = String::from_utf8_lossy(&entry.key);
        let id = ResourceId::from_key(&key).filter(|id| id.kind == Kind::Secret)?;
        let mut secret = parse_value(&key, &entry.value).ok()?;
        let (_, part) = secret.sealed_parts_mut().pop()?;
        let (key_id, _) = part.sealed()?;
        Some((id.to_string(), key_id.to_owned()))
    });
    found.collect()
}

/// The result of `secret rotate-key`.
#[derive(Debug, Serialize)]
struct RotatedReport {
    key_id: String,
    secrets: usize,
}

impl Report for RotatedReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let Self { key_id, secrets } = self;
        writeln!(
            out,
            "data key {key_id}: {secrets} private keys are sealed under it"
        )
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;
    use store_api::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn finds_secrets_and_their_data_keys() {
        let entry = |kind: &str, name: &str, rest: &str| KeyValue {
            key: format!("{CONFIG_PREFIX}default/{kind}/{name}").into(),
            value: format!(
                r#"{{"schema":1,"kind":"{kind}","namespace":"default","name":"{name}",{rest}}}"#
            )
            .into(),
            ..Default::default()
        };
        let pem = "-----BEGIN CERTIFICATE-----\\nMIIB\\n-----END CERTIFICATE-----\\n";
        let sealed_under =
            |id: &str| format!(r#""certificate_chain":"{pem}","private_key":"sealed:{id}:AAAA""#);
        let (new, old) = ("0123456789abcdef", "00000000000000ff");
        let config = RangeResponse {
            kvs: vec![
                entry("Cluster", "web", r#""endpoints":["10.0.0.1:80"]"#),
                entry("Secret", "ca", &format!(r#""trusted_ca":"{pem}""#)),
                entry("Secret", "new", &sealed_under(new)),
                entry("Secret", "old", &sealed_under(old)),
            ],
            ..Default::default()
        };
        let found = [("Secret/new", new), ("Secret/old", old)];
        let found = found.map(|(secret, id)| (secret.to_owned(), id.to_owned()));
        assert_eq!(sealed_secrets(&config), found);
    }

    #[test]
    fn reports_the_id_of_the_new_key() {
        let report = RotatedReport {
            key_id: "ab".into(),
            secrets: 2,
        };
        let (text, json) = rendered(&report);
        assert_eq!(text, "data key ab: 2 private keys are sealed under it\n");
        assert_eq!(json, json!({"key_id": "ab", "secrets": 2}));
    }
}
