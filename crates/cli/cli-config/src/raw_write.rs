//! Keeps `skein put` and `skein del` from removing a protection by accident.
//!
//! They write through etcd's API, which has no way to accept an impact. So a dry run comes first.

use cli_base::client::session::Session;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use control_api::{change, v1};
use model::{CONFIG_PREFIX, RESERVED_PREFIX};
use proxy_config::{ResourceId, parse_put};
use store_api::etcdserverpb::RangeRequest;

use crate::report::{acceptance, impact};
use crate::submit::{self, AcceptFlags, ChangeFlags};

// Not a doc comment, because clap would show it in place of the command's summary.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Keys below /skein/config/")]
pub struct ConfigGuard {
    #[command(flatten)]
    acceptance: AcceptFlags,
}

impl ConfigGuard {
    /// Fails if the put would lose a protection that the user does not accept.
    pub async fn check_put(
        &self,
        key: &[u8],
        value: &[u8],
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        // Another key is no config, and the store reports an invalid value.
        let Ok(resource) = parse_put(&String::from_utf8_lossy(key), value) else {
            return Ok(());
        };
        let change = change::ApplyRequest {
            documents: vec![v1::Document {
                source: String::new(),
                json: resource.canonical_json().into(),
            }],
            ..change::ApplyRequest::default()
        };
        self.check(change, session, output).await
    }

    /// The same for the delete of a range.
    pub async fn check_delete(
        &self,
        key: &[u8],
        range_end: &[u8],
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        // The store refuses a range that starts outside Skein's own keys and covers config.
        let config = CONFIG_PREFIX.as_bytes();
        if !key.starts_with(RESERVED_PREFIX.as_bytes())
            || !(key.starts_with(config) || config.starts_with(key))
        {
            return Ok(());
        }
        let request = RangeRequest {
            key: key.to_vec().into(),
            range_end: range_end.to_vec().into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        let found = session.store().range(request).await?.kvs;
        let ids = found
            .iter()
            .filter_map(|kv| ResourceId::from_key(str::from_utf8(&kv.key).ok()?));
        let deletes = Vec::from_iter(ids.map(|id| v1::ResourceRef {
            kind: id.kind.to_string(),
            namespace: id.name.namespace.to_string(),
            name: id.name.name.to_string(),
        }));
        if deletes.is_empty() {
            return Ok(());
        }
        let change = change::ApplyRequest {
            deletes,
            ..change::ApplyRequest::default()
        };
        self.check(change, session, output).await
    }

    async fn check(
        &self,
        change: change::ApplyRequest,
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let flags = ChangeFlags::accepting(self.acceptance.clone());
        let report = submit::plan(session, &flags.submission(change), &flags).await?;
        let Some(blocking) = report.lost_protections() else {
            return Ok(());
        };
        if submit::ask(&flags, &blocking, report).await?.is_none() {
            return Ok(());
        }
        for line in impact::access_lines(&blocking.access) {
            output.note(&line);
        }
        let refusal = acceptance::refusal(&blocking);
        Err(CommandError::new(ErrorKind::Impact, refusal))
    }
}
