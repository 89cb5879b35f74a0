//! The leader's task that commits the migration as one config version.
//!
//! Nothing waits for it: until it succeeds, every node migrates the config as it loads it, and agents
//! get the Secrets that they got before.

use std::sync::Arc;
use std::time::Duration;

use mesh_gossip::Peers;
use model::Version;
use node_base::blocking;
use node_base::leader::{Term, while_leader};
use node_base::state::records::Change;
use proxy_config::migration::CURRENT;
use store_mvcc::{Caller, Image, TxnOp};
use store_server::{LeaderDeadline, Limits, StoreServer};
use tokio::sync::watch;
use tonic::Status;

use crate::admission::oldest_node;
use crate::history::{self, Author, ChangeRequest, Delivery, NotKept};
use crate::migration;
use crate::staging::record;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many polls in a row must find no obstacle. A server that has just started may not have heard
/// of an older agent yet.
const QUIET_POLLS: u32 = 5;
/// The pause after a failure. Most causes, such as a full store, need an operator.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Runs on every server, and acts only on the leader.
pub struct Migrator {
    pub server: StoreServer,
    pub limits: Limits,
    pub peers: watch::Receiver<Arc<Peers>>,
}

impl Migrator {
    /// Never returns.
    pub async fn run(self) {
        while_leader(self.server.store(), |term| self.lead(term)).await;
    }

    async fn lead(&self, term: Term) {
        let (mut quiet_polls, mut settled) = (0, None);
        while term.sleep(POLL_INTERVAL).await {
            let image = self.server.store().image();
            if settled == Some(image.config_revision()) || !migration::is_pending(&image) {
                settled = Some(image.config_revision());
                continue;
            }
            let peers = Arc::clone(&self.peers.borrow());
            let oldest = oldest_node(&peers).map(|(version, _)| version);
            quiet_polls = if !peers.is_incomplete && may_commit(&image, oldest) {
                quiet_polls + 1
            } else {
                0
            };
            if quiet_polls >= QUIET_POLLS
                && let Err(status) = self.commit(image).await
            {
                let error = status.message();
                tracing::warn!(error, "failed to commit the migration of the config");
                term.sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn commit(&self, image: Image) -> Result<(), Status> {
        let (txn, request) = blocking::run(move || plan(&image)).await?;
        let (resources, deadline) = (txn.success.len(), LeaderDeadline::internal(&self.limits));
        let caller = Caller::Internal;
        let committed = history::commit(&self.server, &caller, txn, &request, None, deadline);
        if let Some(outcome) = committed.await?
            && request.delivery == Delivery::Migration
        {
            let version = outcome.config_revision;
            tracing::info!(
                %version,
                resources,
                "migrated the config to the current defaults; `skein config show {version}` \
                 prints the difference"
            );
        }
        Ok(())
    }
}

/// `oldest` is the version of the oldest live node. A revert must restore exactly what ran before,
/// so the migration also waits until no roll-out can be undone.
pub(crate) fn may_commit(image: &Image, oldest: Option<Version>) -> bool {
    image.cluster_version() >= Version::CURRENT
        && oldest.is_none_or(|version| version >= Version::CURRENT)
        && record::current(image).is_none()
        && record::watched(image).is_none()
}

pub(crate) fn plan(image: &Image) -> Result<(TxnOp, ChangeRequest), NotKept> {
    let (changes, revision) = (migration::changes(image)?, image.config_revision());
    if changes.is_empty() && !migration::has_older_edition(image) {
        // The config stays as it is, so the history needs no version.
        let request = ChangeRequest {
            base: Some(revision),
            ..ChangeRequest::default()
        };
        let record = migration::confine(Change::new(), image, revision);
        return Ok((record.into_txn(), request));
    }
    let txn = TxnOp {
        success: history::operations(&changes),
        ..TxnOp::default()
    };
    let request = ChangeRequest {
        author: Author::skein(),
        message: match migration::edition(image) {
            CURRENT => "Migrate from the defaults of 0.6".to_owned(),
            edition => format!("Migrate from the defaults of edition {edition}"),
        },
        delivery: Delivery::Migration,
        base: Some(revision),
        ..ChangeRequest::default()
    };
    Ok((txn, request))
}
