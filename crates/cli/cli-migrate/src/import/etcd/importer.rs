//! The phases of an import: check both sides, copy the keys, catch up, then follow or cut over.

use model::RESERVED_PREFIX;
use store_api::importpb::step::Action;
use store_api::importpb::{self as pb, ImportStatus};
use store_client::WatchBatch;

use super::accounts;
use super::cut_over::CutOver;
use super::error::ImportError;
use super::pages::{Page, Pages};
use super::progress::Progress;
use super::replay::Replay;
use super::report::Outcome;
use super::source::Source;
use super::target::{Target, size_of_key_value, split_into_steps};

/// The recent revisions that are copied as events, so that watchers that lag a little can resume.
const HISTORY_REVISIONS: i64 = 1000;
/// How often the copy starts again, without catching up in between.
const RESTARTS_MAX: u32 = 3;

#[derive(Clone, Copy)]
pub(super) struct Settings {
    pub(super) follow: bool,
    pub(super) restart: bool,
    pub(super) allow_partial: bool,
    pub(super) allow_writes: bool,
    pub(super) bump_revision: Option<i64>,
}

pub(super) struct Importer<'a> {
    pub(super) source: &'a Source,
    pub(super) target: &'a Target,
    pub(super) progress: &'a Progress,
    pub(super) settings: Settings,
}

impl Importer<'_> {
    pub(super) async fn run(&self) -> Result<Outcome, ImportError> {
        let source_id = self.check_both_sides().await?;
        let before = self.target.status().await?;
        // Once an import has begun, only its end lets a roll-out continue.
        if before.progress.is_none() {
            self.target.check_no_rollout().await?;
        }
        let mut copy = self.open(source_id, &before).await?;
        let mut restarts = 0;
        loop {
            match self.complete(&copy, &mut restarts).await {
                Err(error @ (ImportError::HistoryLost | ImportError::KeyChangedTwice))
                    if restarts < RESTARTS_MAX =>
                {
                    restarts += 1;
                    // `Begin` would also discard the copy of a run that has taken over.
                    self.target.check_session().await?;
                    let reason = match error {
                        ImportError::KeyChangedTwice => "a transaction changed a key twice",
                        _ => "etcd no longer has the history that the copy needs",
                    };
                    self.progress.note(format!("{reason}; starting again"));
                    copy = self.begin(source_id, 0).await?;
                }
                Err(ImportError::Superseded) if self.settings.follow => {
                    let now = self.target.status().await?;
                    if now.progress.is_none() && now.finished_session == before.finished_session {
                        return Err(ImportError::failed("the import was aborted"));
                    }
                    return Ok(Outcome::TakenOver);
                }
                result => return result,
            }
        }
    }

    /// Finds what would fail the import before it blocks the store. Returns etcd's cluster id.
    async fn check_both_sides(&self) -> Result<u64, ImportError> {
        let source_id = self.source.cluster_id().await?;
        if source_id == self.target.cluster_id().await? {
            return Err(ImportError::refused(
                "--from is the store that would receive the import; select the Skein store with \
                 --endpoints or --context",
            ));
        }
        // Only the role root may list the users.
        self.source.call(accounts::names).await?;
        if let Some(warning) = self.check_reserved_keys().await? {
            self.progress.note(warning);
        }
        Ok(source_id)
    }

    /// Returns a warning if etcd has keys below `/skein/` and they may be skipped.
    async fn check_reserved_keys(&self) -> Result<Option<String>, ImportError> {
        let count = self.source.reserved_keys().await?;
        let problem = format!("etcd has keys below {RESERVED_PREFIX} ({count}), which is reserved");
        match count {
            0 => Ok(None),
            _ if self.settings.allow_partial => Ok(Some(format!("{problem}; they are skipped"))),
            _ => Err(ImportError::refused(format!(
                "{problem}; move them, or skip them with --allow-partial"
            ))),
        }
    }

    /// Resumes the unfinished import, or begins one.
    async fn open(
        &self,
        source_id: u64,
        status: &ImportStatus,
    ) -> Result<pb::Progress, ImportError> {
        if self.settings.restart {
            // The history may be what failed the previous attempt, as by exceeding the quota.
            return self.begin(source_id, 0).await;
        }
        let Some(unfinished) = &status.progress else {
            return self.begin(source_id, HISTORY_REVISIONS).await;
        };
        // The id depends only on the initial members, so a restored etcd can have the same one.
        if unfinished.source_id != source_id || unfinished.revision > self.source.revision().await?
        {
            return Err(ImportError::refused(format!(
                "the store has an unfinished import from another etcd (cluster {:016x}, revision \
                 {}); check --from, or discard that copy with --restart",
                unfinished.source_id, unfinished.revision
            )));
        }
        let resume = Action::Resume(pb::Resume { source_id });
        let copy = self.target.open(resume).await?;
        self.progress.note(format!(
            "resuming the import at revision {}; keys so far: {}",
            copy.revision, copy.keys
        ));
        Ok(copy)
    }

    /// Begins an empty copy, at most `history` revisions before etcd's latest.
    async fn begin(&self, source_id: u64, history: i64) -> Result<pb::Progress, ImportError> {
        let base_revision = self.source.recent_revision(history).await?;
        let begin = Action::Begin(pb::Begin {
            source_id,
            base_revision,
        });
        let copy = self.target.open(begin).await?;
        self.progress.note(format!(
            "copying etcd cluster {source_id:016x}; the store refuses other writes until the \
             cut-over"
        ));
        Ok(copy)
    }

    async fn complete(
        &self,
        copy: &pb::Progress,
        restarts: &mut u32,
    ) -> Result<Outcome, ImportError> {
        if !copy.following {
            self.copy_keys(copy).await?;
        }
        let mut replay = Replay::new(self.source, self.target, copy.revision, false);
        let latest = self.source.revision().await?;
        let show = |batch: &WatchBatch| {
            let line = format!("copied revision {} of {latest}", batch.revision.min(latest));
            self.progress.status(line);
        };
        replay.catch_up(latest, show).await?;
        if self.settings.follow {
            *restarts = 0;
            return self.follow(replay).await;
        }
        let revision = replay.revision();
        drop(replay);
        let cut_over = CutOver {
            source: self.source,
            target: self.target,
            progress: self.progress,
            allow_writes: self.settings.allow_writes,
            bump_revision: self.settings.bump_revision,
        };
        let warnings = Vec::from_iter(self.check_reserved_keys().await?);
        Ok(Outcome::Finished(cut_over.run(revision, warnings).await?))
    }

    /// Copies the keys of the base revision that the copy does not have yet.
    async fn copy_keys(&self, copy: &pb::Progress) -> Result<(), ImportError> {
        let mut pages = Pages::new(self.source, copy.base_revision, &copy.last_key);
        let mut next = pages.next().await?;
        while let Some(page) = next {
            (next, ()) = tokio::try_join!(pages.next(), self.send_page(page))?;
        }
        Ok(())
    }

    async fn send_page(&self, page: Page) -> Result<(), ImportError> {
        let mut remaining = page.remaining + page.kvs.len() as u64;
        for kvs in split_into_steps(page.kvs, size_of_key_value) {
            remaining -= kvs.len() as u64;
            let status = self.target.write(Action::Keys(pb::Keys { kvs })).await?;
            let pb::Progress { keys, bytes, .. } = status.progress.unwrap_or_default();
            let (total, mebibytes) = (keys + remaining, bytes >> 20);
            let line = format!("copied {keys} of {total} keys, {mebibytes} MiB");
            self.progress.status(line);
        }
        Ok(())
    }

    /// Returns only with an error, such as [`ImportError::Superseded`] at the cut-over.
    async fn follow(&self, mut replay: Replay<'_>) -> Result<Outcome, ImportError> {
        let source_revision = replay.revision();
        let following = Outcome::Following { source_revision };
        self.progress.result(following).await;
        loop {
            if let Some(batch) = replay.advance().await? {
                let line = format!("following etcd at revision {}", batch.revision);
                self.progress.status(line);
            }
        }
    }
}
