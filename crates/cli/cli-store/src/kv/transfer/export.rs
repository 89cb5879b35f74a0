//! `skein kv export`: reads a prefix page by page, at one revision.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Format, Output};

use super::file::{self, FILE_BYTES_MAX};
use crate::kv::listing::{next_page, ranges};

/// Print all keys with a prefix as JSON, for `skein kv import`
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein kv export app/ > app.json
  skein kv export '' > all.json        # every key except Skein's own")]
pub struct Export {
    /// Prefix of the keys (`''` matches every key)
    prefix: OsString,
    /// Export the keys as they were at this revision [default: the latest]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Include keys that have a lease, such as locks; an import makes them permanent
    #[arg(long)]
    include_leased: bool,
}

impl MeshCommand for Export {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        if output.format() == Format::Yaml {
            return Err(CommandError::usage(
                "an export is always JSON; omit -o yaml",
            ));
        }
        let mut revision = self.rev.unwrap_or(0);
        let (mut exported, mut leased, mut bytes) = (0, 0, 0);
        for mut request in ranges(self.prefix.as_bytes())? {
            loop {
                request.revision = revision;
                let page = next_page(session.store(), &mut request).await?;
                if revision == 0 {
                    revision = page.header.as_ref().map_or(0, |it| it.revision);
                }
                let mut text = match bytes {
                    0 => file::header(revision),
                    _ => String::new(),
                };
                for kv in &page.kvs {
                    if kv.lease == 0 || self.include_leased {
                        text += &file::row(exported, &kv.key, &kv.value);
                        exported += 1;
                    } else {
                        leased += 1;
                    }
                }
                bytes += text.len() as u64;
                output.raw(text.as_bytes())?;
                if !page.more {
                    break;
                }
            }
        }
        let footer = file::footer(leased);
        output.raw(footer.as_bytes())?;
        let keys = if exported == 1 { "key" } else { "keys" };
        output.note(&format!(
            "exported {exported} {keys} at revision {revision}"
        ));
        if leased > 0 {
            output.note(&format!(
                "skipped {leased} with a lease; see --include-leased"
            ));
        }
        if bytes + footer.len() as u64 > FILE_BYTES_MAX {
            return Err(CommandError::failed(format!(
                "the export is complete, but an import reads at most {} GiB; export longer \
                 prefixes separately",
                FILE_BYTES_MAX >> 30
            )));
        }
        Ok(())
    }
}
