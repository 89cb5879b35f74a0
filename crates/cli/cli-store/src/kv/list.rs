//! `skein kv list`: the names of the keys below a prefix.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::Output;
use model::is_application_key;
use store_api::etcdserverpb::{RangeRequest, RangeResponse};

use crate::kv::keys::GetReport;
use crate::kv::listing;

/// List the keys below a prefix
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein kv list
  skein kv list shop/
  skein kv list /skein/     # Skein's own keys, which are otherwise omitted

To see the values too, use `skein kv get PREFIX --prefix`.")]
pub struct List {
    /// List only the keys that start with PREFIX
    prefix: Option<OsString>,
    /// Read at this revision [default: the latest]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Maximum number of keys to return
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Serializable read from the contacted node: works without a quorum, but may be stale
    #[arg(long)]
    local: bool,
}

impl MeshCommand for List {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let prefix = self.prefix.unwrap_or_default();
        let ranges = if is_application_key(prefix.as_bytes()) {
            listing::ranges(prefix.as_bytes())?
        } else {
            vec![listing::whole_range(prefix.as_bytes())]
        };
        let limit = self.limit.map_or(usize::MAX, |it| it as usize);
        let mut revision = self.rev.unwrap_or(0);
        let mut all = RangeResponse::default();
        for range in ranges {
            let mut request = RangeRequest {
                revision,
                keys_only: true,
                serializable: self.local,
                ..range
            };
            let mut page = listing::next_page(session.store(), &mut request).await?;
            if revision == 0 {
                revision = page.header.as_ref().map_or(0, |header| header.revision);
                request.revision = revision;
            }
            all.header = all.header.or(page.header);
            // The first page counts its whole range.
            all.count += page.count;
            all.kvs.append(&mut page.kvs);
            while page.more && all.kvs.len() < limit {
                page = listing::next_page(session.store(), &mut request).await?;
                all.kvs.append(&mut page.kvs);
            }
        }
        all.kvs.truncate(limit);
        all.more = usize::try_from(all.count).is_ok_and(|count| count > limit);
        if all.kvs.is_empty() && output.is_terminal() {
            output.note("no keys");
        }
        output.show(&GetReport::keys_only(&all))
    }
}
