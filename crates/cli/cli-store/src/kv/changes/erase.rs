//! `skein kv erase`: removes a leaked value from the history.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use cli_base::client::keys;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Output, Report, escape};
use serde::Serialize;
use store_api::keyspb::EraseRequest;
use store_client::Client;

use super::difference::Key;
use super::interaction::approve;
use super::selection::is_prefix_only;

const CURRENT_VALUE: &str = "a current value is never erased, so replace or delete it first";

/// Permanently remove earlier values of a key from the history
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein kv erase shop/password         # every value but the current one
  skein kv erase shop/password --revision 4711 --yes

This needs the root role. It compacts the whole store as far as needed, so keys without a KeyPolicy
lose their history too. Copies remain on the servers' disks for a time, and in backups.")]
pub struct Erase {
    /// Key whose earlier values to erase
    key: OsString,
    /// Erase only the value that this revision wrote
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Show what would be erased and compacted
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

impl MeshCommand for Erase {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let preview = self.send(session.store(), true).await?;
        if preview.revisions.is_empty() {
            let key = escape::line(&preview.key.0);
            let message = match is_prefix_only(session.store(), &preview.key.0).await {
                true => format!(
                    "the history has no key `{key}`, but it has keys below `{key}/`; erase them \
                     one at a time"
                ),
                false => {
                    format!("the history has no such earlier value of `{key}`; {CURRENT_VALUE}")
                }
            };
            return Err(CommandError::not_found(message));
        }
        if self.dry_run {
            return output.show(&preview);
        }
        if !self.yes {
            approve(&preview, session, "Erase? This cannot be undone.").await?;
        }
        output.show(&self.send(session.store(), false).await?)
    }
}

impl Erase {
    async fn send(&self, store: &Client, dry_run: bool) -> Result<EraseReport, CommandError> {
        let request = EraseRequest {
            key: Bytes::copy_from_slice(self.key.as_bytes()),
            revision: self.revision.unwrap_or(0),
            dry_run,
        };
        let response = keys::erase(store, &request).await?;
        Ok(EraseReport {
            dry_run,
            key: Key(request.key),
            revisions: response.revisions,
            compact_revision: (response.compact_revision > 0).then_some(response.compact_revision),
        })
    }
}

#[derive(Serialize)]
struct EraseReport {
    dry_run: bool,
    #[serde(flatten)]
    key: Key,
    revisions: Vec<i64>,
    compact_revision: Option<i64>,
}

impl Report for EraseReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let (erase, compact) = match self.dry_run {
            true => ("would erase", "would compact"),
            false => ("erased", "compacted"),
        };
        let key = escape::line(&self.key.0);
        for revision in &self.revisions {
            writeln!(out, "{erase} the value of {key} from revision {revision}")?;
        }
        if let Some(revision) = self.compact_revision {
            writeln!(
                out,
                "{compact} the whole store to revision {revision}, which removes the earlier \
                 history of keys without a KeyPolicy"
            )?;
        }
        writeln!(out, "the current value, if there is one, stays")?;
        writeln!(
            out,
            "copies remain on disks and in backups, so change a leaked secret"
        )
    }
}
