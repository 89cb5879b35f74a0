//! `skein kv export`: reads a prefix page by page, at one revision.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Format, Output};
use model::{RESERVED_PREFIX, SERVICE_KEYS_PREFIX};
use store_api::errors;
use store_api::etcdserverpb::{RangeRequest, RangeResponse};
use store_client::{Client, prefix_end};

use super::file::{self, FILE_BYTES_MAX};
use crate::kv::keys::range;
use crate::kv::keys::request::retry;

const PAGE_KEYS_MIN: i64 = 8;
const PAGE_KEYS_MAX: i64 = 8192;
/// A range can be limited only by its number of keys, which is adjusted towards this size.
const PAGE_BYTES: usize = 4 << 20;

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
        for mut request in self.ranges()? {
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

impl Export {
    /// The ranges that cover the prefix, without Skein's own keys.
    fn ranges(&self) -> Result<Vec<RangeRequest>, CommandError> {
        let (prefix, reserved) = (self.prefix.as_bytes(), RESERVED_PREFIX.as_bytes());
        let of_services = SERVICE_KEYS_PREFIX.as_bytes();
        if prefix.starts_with(reserved) && !prefix.starts_with(of_services) {
            return Err(CommandError::usage(format!(
                "the keys below {RESERVED_PREFIX} are Skein's own, except {SERVICE_KEYS_PREFIX}; \
                 use `skein config export` or `skein snapshot save`"
            )));
        }
        let request = |start: &[u8], end: &[u8]| RangeRequest {
            key: start.to_vec().into(),
            range_end: end.to_vec().into(),
            limit: PAGE_KEYS_MIN,
            ..Default::default()
        };
        let (start, end) = range(&self.prefix, true);
        Ok(match reserved.starts_with(prefix) {
            true => vec![
                request(&start, reserved),
                request(of_services, &prefix_end(of_services)),
                request(&prefix_end(reserved), &end),
            ],
            false => vec![request(&start, &end)],
        })
    }
}

/// Reads a page, and advances `request` past it.
async fn next_page(
    store: &Client,
    request: &mut RangeRequest,
) -> Result<RangeResponse, CommandError> {
    let mut result = store.range(request.clone()).await;
    if result.is_err() && request.revision != 0 {
        // The page may have been too large for one response, or for the timeout.
        request.limit = PAGE_KEYS_MIN;
        result = retry(|| store.range(request.clone())).await;
    }
    let page = result.map_err(|error| {
        let mut error = CommandError::from(error);
        if error.message == errors::compacted().message() {
            error.message = format!(
                "revision {} has been compacted, so the export is incomplete; export the latest \
                 revision",
                request.revision
            );
        }
        error
    })?;
    if let Some(last) = page.kvs.last() {
        request.key = [&last.key[..], b"\0"].concat().into();
    }
    let bytes: usize = page
        .kvs
        .iter()
        .map(|kv| kv.key.len() + kv.value.len())
        .sum();
    let fitting = i64::try_from(page.kvs.len() * PAGE_BYTES / bytes.max(1)).unwrap_or(i64::MAX);
    request.limit = fitting
        .min(request.limit * 4)
        .clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX);
    Ok(page)
}
