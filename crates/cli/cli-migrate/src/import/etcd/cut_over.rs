//! The cut-over: verifies the copy, adds leases, roles and users, and opens the store.

use std::collections::BTreeSet;
use std::time::Duration;

use cli_base::output::escape;
use store_api::etcdserverpb::AuthStatusRequest;
use store_api::importpb::step::Action;
use store_api::importpb::{Accounts, Changes};
use store_api::mvccpb::event::EventType;
use store_client::WatchBatch;
use tokio::time::{Instant, sleep_until};

use super::compare::compare;
use super::error::ImportError;
use super::progress::Progress;
use super::replay::Replay;
use super::report::Summary;
use super::source::Source;
use super::target::Target;
use super::{accounts, leases};

/// The shortest time for which no client must have written to etcd. A small store is compared too
/// quickly to notice one.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

pub(super) struct CutOver<'a> {
    pub(super) source: &'a Source,
    pub(super) target: &'a Target,
    pub(super) progress: &'a Progress,
    pub(super) allow_writes: bool,
    pub(super) bump_revision: Option<i64>,
}

impl CutOver<'_> {
    /// Finishes a copy that has caught up with etcd at `revision`.
    pub(super) async fn run(
        &self,
        mut revision: i64,
        mut warnings: Vec<String>,
    ) -> Result<Summary, ImportError> {
        let (source, target, progress) = (self.source, self.target, self.progress);
        let quiet_until = Instant::now() + QUIET_PERIOD;
        progress.note(format!("comparing both sides at revision {revision}"));
        let leases_in_use = compare(source, target, revision, progress).await?;
        leases::copy(source, target, &leases_in_use, progress).await?;
        let accounts = self.copy_accounts(&mut warnings).await?;
        if !self.allow_writes {
            sleep_until(quiet_until).await;
            revision = self.copy_expiries(revision, &mut warnings).await?;
        } else if source.revision().await? > revision {
            warnings.push(format!(
                "etcd has changed since revision {revision}; those changes were not copied"
            ));
        }
        let copy = target.status().await?.progress.unwrap_or_default();
        let through = revision + self.bump_revision.unwrap_or(0);
        if through > revision {
            let gap = Changes {
                after: revision,
                events: Vec::new(),
                through,
            };
            target.write(Action::Changes(gap)).await?;
        }
        let status = target.finish(through).await?;
        Ok(Summary {
            keys: copy.keys,
            leases: copy.leases,
            roles: accounts.roles.into_iter().map(|it| it.name).collect(),
            users_without_password: accounts.users.into_iter().map(|it| it.name).collect(),
            source_revision: revision,
            revision: status.store_revision,
            compact_revision: status.compact_revision,
            deleted_key_policy: None,
            warnings,
        })
    }

    async fn copy_accounts(&self, warnings: &mut Vec<String>) -> Result<Accounts, ImportError> {
        let (source, target) = (self.source, self.target);
        let existing = target.call(accounts::names).await?;
        let selected = accounts::select(source.call(accounts::read).await?, &existing, warnings);
        target.write(Action::Accounts(selected.clone())).await?;
        let viewers = target.call(async |client| accounts::viewer_warning(client, &existing).await);
        warnings.extend(viewers.await?);
        let auth = target.call(async |client| client.auth_status(AuthStatusRequest {}).await);
        match (source.is_auth_enabled().await?, auth.await?.enabled) {
            (true, false) => warnings.push(
                "authentication is enabled in etcd but not in the store, so any client can read \
                 the imported keys; set the passwords, then run `skein auth enable`"
                    .to_owned(),
            ),
            (false, true) => warnings.push(
                "authentication is enabled in the store but not in etcd, so etcd's clients now \
                 need a user"
                    .to_owned(),
            ),
            _ => {}
        }
        Ok(selected)
    }

    /// Applies etcd's changes after `revision`, and returns the new revision. Leases keep expiring
    /// without any client, so they are accepted; any other change is an error.
    async fn copy_expiries(
        &self,
        revision: i64,
        warnings: &mut Vec<String>,
    ) -> Result<i64, ImportError> {
        let mut written = None;
        let mut deleted_with = BTreeSet::new();
        let mut expired_keys = 0_u64;
        let inspect = |batch: &WatchBatch| {
            for event in &batch.events {
                let lease = event.prev_kv.as_ref().map_or(0, |kv| kv.lease);
                if event.r#type() == EventType::Delete && lease != 0 {
                    deleted_with.insert(lease);
                    expired_keys += 1;
                } else {
                    written.clone_from(&event.kv);
                }
            }
        };
        let mut replay = Replay::new(self.source, self.target, revision, true);
        let latest = self.source.revision().await?;
        replay.catch_up(latest, inspect).await?;
        if let Some(kv) = written {
            return Err(still_written(&format!("`{}`", escape::line(&kv.key))));
        }
        let expired = Vec::from_iter(deleted_with);
        for &id in &expired {
            if self.source.lease(id).await?.is_some() {
                return Err(still_written(&format!("a key of lease {id:016x}")));
            }
        }
        leases::remove(self.target, &expired).await?;
        if !expired.is_empty() {
            warnings.push(format!(
                "leases expired in etcd during the cut-over, so their keys are gone (leases: {}, \
                 keys: {expired_keys}); their owners must create them again",
                expired.len()
            ));
        }
        Ok(replay.revision())
    }
}

fn still_written(key: &str) -> ImportError {
    ImportError::failed(format!(
        "a client still writes to etcd: {key} changed during the comparison; stop etcd's clients, \
         or use --follow until you can, or --allow-writes for a rehearsal"
    ))
}
