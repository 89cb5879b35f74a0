//! The stream to one agent: when it sends, and when it ends.

use control_api::agent as pb;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use lifecycle::{Shutdown, block_in_place};
use model::ConfigRevision;
use node_base::state::stamp;
use store_raft::Store;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::feed::agent_view::{AgentView, Used};
use crate::feed::pages::Pages;
use crate::feed::views::ViewStream;
use crate::wire::{HEARTBEAT_INTERVAL, STAMP_KEY};

/// A server that makes no progress for this many heartbeats sends its agents away.
/// An election takes less.
const HEARTBEATS_WITHOUT_QUORUM_MAX: u32 = 3;
pub(super) const NO_QUORUM: &str =
    "skein: this server has no quorum, has stalled or is corrupt, and may miss changes";

pub(super) struct Subscription {
    pub(super) store: Store,
    pub(super) mesh_id: u64,
    /// The store key of the agent's identity record.
    pub(super) record_key: String,
    pub(super) views: ViewStream,
    pub(super) used: Used,
    /// The later values of `used`. It never ends.
    pub(super) used_updates: BoxStream<'static, Result<Used, Status>>,
    pub(super) pages: Pages,
    pub(super) wants_stamps: bool,
    pub(super) data_key_changes: watch::Receiver<usize>,
    pub(super) shutdown: Shutdown,
    /// That of the last update sent; `None` before the first.
    pub(super) position: Option<pb::Position>,
    pub(super) heartbeats_without_quorum: u32,
}

impl Subscription {
    /// Waits for the next page or heartbeat. An error ends the stream.
    pub(super) async fn next(&mut self) -> Result<pb::SubscribeResponse, Status> {
        let response = self.next_response().await?;
        // Closing a removed agent's connection takes a moment, in which it must learn nothing new.
        let key = self.record_key.as_bytes();
        match self.store.check_image(|image| image.get(key).is_some()) {
            true => Ok(response),
            false => Err(Status::unauthenticated(
                "skein: this agent was removed from the mesh",
            )),
        }
    }

    async fn next_response(&mut self) -> Result<pb::SubscribeResponse, Status> {
        let heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
        loop {
            if let Some(mut page) = self.pages.next() {
                let stamp = page.position.and_then(|it| self.stamp_entry(it));
                page.entries.extend(stamp);
                return Ok(page);
            }
            if self.position.is_some() {
                tokio::select! {
                    () = self.views.changed() => {}
                    Some(used) = self.used_updates.next() => self.used = used?,
                    Ok(()) = self.data_key_changes.changed(), if self.pages.has_unopened() => {}
                    () = sleep_until(heartbeat_at) => return self.heartbeat(),
                    () = self.shutdown.requested() => {
                        return Err(Status::unavailable("skein: this server is stopping"));
                    }
                }
            }
            self.start_update().await;
        }
    }

    fn stamp_entry(&self, position: pb::Position) -> Option<pb::Entry> {
        let revision = self
            .wants_stamps
            .then_some(ConfigRevision(position.config_revision))?;
        let stamp = self.store.check_image(|image| stamp::of(image, revision))?;
        Some(pb::Entry {
            key: STAMP_KEY.to_owned(),
            value: stamp.to_be_bytes().to_vec().into(),
            mod_revision: 0,
        })
    }

    async fn start_update(&mut self) {
        let view = self.views.latest().await;
        let staged = view.catalog.staged.as_ref();
        let position = pb::Position {
            mesh_id: self.mesh_id,
            revision: view.catalog.revision,
            config_revision: view.catalog.config_revision.0,
            staged_version: staged.map_or(0, |it| it.rollout.staged_revision()),
        };
        let used = self.used.clone();
        let entries = AgentView { view, used };
        let has_changes = match self.pages.is_large(&entries) {
            true => block_in_place(|| self.pages.prepare(&entries)),
            false => self.pages.prepare(&entries),
        };
        // An agent reports every config revision as applied, also one that changes nothing for it.
        let versions = |it: pb::Position| (it.config_revision, it.staged_version);
        if self.position.replace(position).map(versions) != Some(versions(position)) || has_changes
        {
            self.pages.start(position);
        }
    }

    fn heartbeat(&mut self) -> Result<pb::SubscribeResponse, Status> {
        if self.store.status_watch().borrow().is_progressing() && self.store.corruption().is_none()
        {
            self.heartbeats_without_quorum = 0;
        } else {
            self.heartbeats_without_quorum += 1;
        }
        if self.heartbeats_without_quorum >= HEARTBEATS_WITHOUT_QUORUM_MAX {
            return Err(Status::unavailable(NO_QUORUM));
        }
        Ok(pb::SubscribeResponse::default())
    }
}
