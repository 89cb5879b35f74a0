//! `skein put`, with an optional condition and TTL.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;

use cli_base::client::keys::ForceFlag;
use cli_base::client::options::duration;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report, escape};
use cli_config::raw_write::ConfigGuard;
use serde::Serialize;
use store_api::etcdserverpb::{LeaseGrantRequest, PutRequest, TxnRequest};
use store_client::{Client, ClientError};

use super::request;

/// Maximum value size that `put KEY -` reads. The store enforces its own, lower limit.
const STDIN_BYTES_MAX: u64 = 16 << 20;

/// Write a key
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein put greeting hello
  skein put app/logo - < logo.png      # read the value from standard input
  skein put app/workers 4 --if-absent
  skein put app/workers 8 --if-revision 12
  skein put app/maintenance on --ttl 10m

If a condition does not hold, nothing is written and the exit code is 3.")]
pub struct Put {
    /// Key to write
    key: OsString,
    /// Value to write, or `-` to read it from standard input
    #[arg(allow_hyphen_values = true)]
    value: OsString,
    /// Write only if the key does not exist
    #[arg(long, conflicts_with = "if_revision")]
    if_absent: bool,
    /// Write only if the key was last changed at this revision (see `get --print-revision`); 0
    /// means that it does not exist
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(0..))]
    if_revision: Option<i64>,
    /// Delete the key after this time, unless it is written again
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    ttl: Option<i64>,
    #[command(flatten)]
    force: ForceFlag,
    #[command(flatten)]
    guard: ConfigGuard,
}

fn seconds(text: &str) -> Result<i64, String> {
    let ttl = duration(text)?;
    if ttl.subsec_nanos() > 0 {
        return Err("expected whole seconds, such as 10s or 1m".to_owned());
    }
    Ok(i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX))
}

impl MeshCommand for Put {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let value = match self.value.as_bytes() {
            b"-" => value_from(io::stdin().lock())?,
            value => value.to_vec(),
        };
        (self
            .guard
            .check_put(self.key.as_bytes(), &value, session, output))
        .await?;
        let store = session.store();
        let lease = match self.ttl {
            Some(ttl) => Some(Lease::grant(store, ttl, output).await?),
            None => None,
        };
        let put = PutRequest {
            key: self.key.as_bytes().to_vec().into(),
            value: value.into(),
            lease: lease.map_or(0, |lease| lease.id),
            ..Default::default()
        };
        let expected = if self.if_absent {
            Some(0)
        } else {
            self.if_revision
        };
        match (write(store, put, expected, self.force).await, lease) {
            (Ok(revision), _) => output.show(&PutReport {
                revision,
                lease: lease.map(|lease| format!("{:016x}", lease.id)),
                ttl_seconds: lease.map(|lease| lease.ttl),
            }),
            (Err(error), None) => Err(error),
            (Err(error), Some(lease)) => Err(match error.kind {
                // The key may have been written, and revoking its lease would delete it.
                ErrorKind::OutcomeUnknown => error,
                ErrorKind::NotFound => CommandError::failed(
                    "the lease expired before the key was written; retry, or use a longer --ttl",
                ),
                _ => lease.revoke_after(store, error).await,
            }),
        }
    }
}

/// Returns the revision of the write. A write without a response is never repeated: the second
/// attempt would find the first one's key, and report a failed condition.
async fn write(
    store: &Client,
    put: PutRequest,
    expected: Option<i64>,
    force: ForceFlag,
) -> Result<i64, CommandError> {
    let Some(expected) = expected else {
        return Ok(force
            .put(store, put)
            .await?
            .header
            .map_or(0, |it| it.revision));
    };
    let key = escape::line(&put.key);
    let txn = TxnRequest {
        compare: vec![request::has_revision(&put.key, expected)],
        failure: vec![request::get(&put.key)],
        success: vec![request::put(put)],
    };
    let response = force.txn(store, txn).await?;
    if response.succeeded {
        return Ok(response.header.map_or(0, |it| it.revision));
    }
    let current = request::found(response).next().flatten();
    let state = match (current.map(|kv| kv.mod_revision), expected) {
        (Some(current), 0) => format!("already exists, at revision {current}"),
        (Some(current), _) => format!("is at revision {current}, not {expected}"),
        (None, _) => format!("does not exist, so it is at revision 0, not {expected}"),
    };
    let message = format!("the key `{key}` {state}; nothing was written");
    Err(CommandError::new(ErrorKind::Refused, message))
}

#[derive(Clone, Copy)]
struct Lease {
    id: i64,
    /// In seconds.
    ttl: i64,
}

impl Lease {
    async fn grant(
        store: &Client,
        ttl: i64,
        output: &mut Output<'_>,
    ) -> Result<Self, CommandError> {
        // Chosen here, so that the lease can be revoked even if the response is lost.
        let id = rand::random_range(1..=i64::MAX);
        match store.lease_grant(LeaseGrantRequest { id, ttl }).await {
            Ok(granted) => {
                if granted.ttl > ttl {
                    output.note(&format!(
                        "the TTL was raised to the store's minimum of {}s",
                        granted.ttl
                    ));
                }
                Ok(Self {
                    id,
                    ttl: granted.ttl,
                })
            }
            Err(ClientError::OutcomeUnknown { endpoint, reason }) => {
                let message = format!(
                    "{endpoint} did not confirm the lease ({reason}), so the key was not written"
                );
                let error = CommandError::new(ErrorKind::Unreachable, message);
                Err(Self { id, ttl }.revoke_after(store, error).await)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Revokes the lease that `error` has left unused.
    async fn revoke_after(self, store: &Client, mut error: CommandError) -> CommandError {
        let Self { id, ttl } = self;
        let revoked = match error.kind {
            ErrorKind::Unreachable => store.lease_revoke(id).await,
            _ => request::retry(|| store.lease_revoke(id)).await,
        };
        if !matches!(revoked, Ok(_) | Err(ClientError::NotFound { .. })) {
            error.message += &format!("; the unused lease {id:016x} may remain for {ttl}s");
        }
        error
    }
}

fn value_from(input: impl Read) -> Result<Vec<u8>, CommandError> {
    let mut value = Vec::new();
    input
        .take(STDIN_BYTES_MAX + 1)
        .read_to_end(&mut value)
        .map_err(|error| {
            CommandError::failed(format!(
                "failed to read the value from standard input: {error}"
            ))
        })?;
    if value.len() as u64 > STDIN_BYTES_MAX {
        let max = STDIN_BYTES_MAX >> 20;
        return Err(CommandError::failed(format!(
            "the value on standard input is larger than {max} MiB"
        )));
    }
    Ok(value)
}

/// The result of `put`.
#[derive(Debug, Serialize)]
struct PutReport {
    revision: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_seconds: Option<i64>,
}

impl Report for PutReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "revision {}", self.revision)
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_put_without_a_ttl_reports_only_the_revision() {
        let report = PutReport {
            revision: 7,
            lease: None,
            ttl_seconds: None,
        };
        assert_eq!(
            rendered(&report),
            ("revision 7\n".into(), json!({"revision": 7}))
        );
    }

    #[test]
    fn reads_a_value_from_standard_input_unchanged() {
        assert_eq!(value_from(&b"\xffa\n"[..]), Ok(b"\xffa\n".to_vec()));
        assert!(value_from(io::repeat(0).take(STDIN_BYTES_MAX + 1)).is_err());
    }
}
