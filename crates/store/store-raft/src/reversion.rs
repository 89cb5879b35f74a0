//! Notices when history has gone back, as after a virtual machine is reverted to a snapshot.
//!
//! A member cannot see that on its own disk, so the others remember how far it had come, and remind
//! it with each probe and vote ([`memory`]). If none of them knew in time, a leader may be elected
//! without committed entries. A member that has those keeps them ([`divergence`]).
//! No member can tell whether the others were reverted too, so either sign counts as a loss.

pub(crate) mod divergence;
mod memory;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use model::NodeId;
use parking_lot::Mutex;
use prost::Message;
use store_disk::{DataDir, Sightings};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};

use self::memory::{Memory, Note};
use crate::health::evidence::Evidence;
use crate::status::RaftStatus;
use crate::types::LogId;

/// Starts the names of the files in which a node keeps entries that the mesh has lost.
pub const DIVERGED_PREFIX: &str = "diverged";

const NOTE_KEY: &str = "skein-sighting-bin";
/// How often log positions are saved. A start is saved at once.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

const REVERTED: &str = "this node's data directory is older than another member has seen it: it \
    was reverted or cloned, or its disk has lost writes";

/// A sign that committed history may have been lost.
#[derive(Debug, Clone, Copy)]
pub struct SuspectedLoss {
    /// When the revert was noticed. A later skip of revisions covers it.
    pub noticed: SystemTime,
    /// The current time.
    pub now: SystemTime,
}

/// Exchanges, judges and saves the sightings.
pub(crate) struct ReversionMonitor {
    data: DataDir,
    memory: Mutex<Memory>,
    /// Locked while the file is written.
    saved: Mutex<Sightings>,
    must_save: Notify,
    /// A caller has claimed a start that only a probe can confirm.
    pub(crate) must_probe: Notify,
    /// Set once a leader's log contradicts this member's committed entries.
    pub(crate) divergence: watch::Sender<bool>,
    /// There are files from an earlier divergence.
    has_kept_files: bool,
    /// When the latest of those divergences was noticed.
    diverged_at: Option<SystemTime>,
    /// When this process learned that it was reverted.
    reverted_at: OnceLock<SystemTime>,

    /// The report about the first witness of lost history that is not a member.
    witnessed: OnceLock<String>,
}

impl ReversionMonitor {
    /// Records a start with a log that ends at `index`. Blocks.
    pub(crate) fn open(data: &DataDir, index: u64) -> Self {
        let now = host::wall_clock()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let now = u64::try_from(now.as_micros()).unwrap_or_default();
        let mut memory = Memory::start(data.identity().node_id, data.sightings(), index, now);
        if let Err(error) = data.save_sightings(&memory.sightings) {
            tracing::warn!(%error, "failed to record this start");
            memory.withhold_start();
        }
        let mut entries = data.path().read_dir().into_iter().flatten().flatten();
        let has_kept_files = entries.any(|it| {
            it.file_name()
                .to_string_lossy()
                .starts_with(DIVERGED_PREFIX)
        });
        Self {
            data: data.clone(),
            saved: Mutex::new(memory.sightings.clone()),
            memory: Mutex::new(memory),
            must_save: Notify::new(),
            must_probe: Notify::new(),
            divergence: watch::Sender::default(),
            has_kept_files,
            diverged_at: last_divergence(data),
            reverted_at: OnceLock::new(),

            witnessed: OnceLock::new(),
        }
    }

    /// Adds this member's note to a call or response for `peer`.
    pub(crate) fn attach(&self, peer: NodeId, metadata: &mut MetadataMap) {
        let mut note = self.memory.lock().note_for(peer);
        note.has_diverged = *self.divergence.borrow();
        let note = note.encode_to_vec();
        metadata.insert_bin(NOTE_KEY, MetadataValue::from_bytes(&note));
    }

    /// Takes the note from a call, and returns its sender.
    ///
    /// A copy of a member calls under the same id. If its start were remembered, the original would
    /// take itself for reverted. So while the member's address responds to probes, only their
    /// responses introduce a start.
    pub(crate) fn receive_call(
        &self,
        metadata: &MetadataMap,
        evidence: &Evidence,
    ) -> Option<NodeId> {
        let mut note = read_note(metadata)?;
        let peer = NodeId(note.sender);
        let is_failing = (evidence.peers.borrow().get(&peer)).is_some_and(|it| it.is_failing);
        if !is_failing && self.memory.lock().remove_new_start(&mut note) {
            self.must_probe.notify_waiters();
        }
        self.receive(&note);
        Some(peer)
    }

    /// Takes the note from a response.
    pub(crate) fn receive_response(&self, metadata: &MetadataMap) {
        if let Some(note) = read_note(metadata) {
            self.receive(&note);
        }
    }

    fn receive(&self, note: &Note) {
        let (mut memory, peer) = (self.memory.lock(), NodeId(note.sender));
        let was_reverted = memory.was_reverted;
        if memory.receive(note, Instant::now()) {
            self.must_save.notify_one();
        }
        if memory.was_reverted && !was_reverted {
            tracing::error!(%peer, "{REVERTED}; it takes no part in elections until it has caught up");
        }
    }

    /// Records this member's progress. `last` is the end of its log.
    pub(crate) fn observe(&self, status: &RaftStatus, last: Option<LogId>, durable: u64) {
        let mut memory = self.memory.lock();
        memory.observe(status, last, durable);
        if memory.was_reverted {
            self.reverted_at.get_or_init(host::wall_clock);
        }
        if memory.has_caught_up(status, Instant::now())
            && std::mem::take(&mut memory.sightings.is_reverted)
        {
            tracing::info!("this node has caught up, and takes part in elections again");
            self.must_save.notify_one();
        }
    }

    /// Whether this member's vote may count for a candidate, itself included, whose log ends at `last`.
    pub(crate) fn may_support(&self, last: Option<LogId>) -> bool {
        self.memory.lock().may_support(last, Instant::now())
    }

    pub(crate) fn suspected_loss(&self) -> Option<SuspectedLoss> {
        let noticed = self.reverted_at.get().copied().max(self.diverged_at)?;
        Some(SuspectedLoss {
            noticed,
            now: host::wall_clock(),
        })
    }

    pub(crate) fn report_loss(&self, witness: &str) {
        self.witnessed.get_or_init(|| {
            let report = format!(
                "the mesh's history went back: {witness} has seen writes that the servers lack; \
                 apply the lost changes again, and restart this node to clear this report"
            );
            tracing::error!("{report}");
            report
        });
    }

    /// What the operator must know, with the remedy.
    pub(crate) fn report(&self) -> Option<String> {
        let memory = self.memory.lock();
        if memory.sightings.is_reverted {
            Some(format!(
                "{REVERTED}; it takes no part in elections until it has caught up, so start all other servers"
            ))
        } else if self.has_kept_files {
            Some(format!(
                "the mesh has lost committed writes, which are kept in {}-*; read them with `skein \
                 snapshot restore --copy`, then move those files away and restart this node",
                self.data.path().join(DIVERGED_PREFIX).display()
            ))
        } else if let Some(report) = self.witnessed.get() {
            Some(report.clone())
        } else {
            memory
                .was_reverted
                .then(|| format!("{REVERTED}; it has caught up, and a restart clears this report"))
        }
    }

    /// Never returns.
    pub(crate) async fn keep_saving(self: Arc<Self>) {
        loop {
            let _ = tokio::time::timeout(SAVE_INTERVAL, self.must_save.notified()).await;
            self.clone().save().await;
        }
    }

    /// Saves what has changed.
    pub(crate) async fn save(self: Arc<Self>) {
        let save = move || {
            let mut saved = self.saved.lock();
            let current = self.memory.lock().sightings.clone();
            if *saved != current {
                match self.data.save_sightings(&current) {
                    Ok(()) => *saved = current,
                    // The log reports a full or failing disk.
                    Err(error) => tracing::debug!(%error, "failed to save the sightings"),
                }
            }
        };
        // Fails only when the runtime shuts down.
        let _ = host::spawn_disk_io(save).await;
    }
}

fn read_note(metadata: &MetadataMap) -> Option<Note> {
    Note::decode(metadata.get_bin(NOTE_KEY)?.to_bytes().ok()?).ok()
}

/// A diverged member rejoins under a new id, so only its directory `diverged-TIME` shows the loss.
fn last_divergence(data: &DataDir) -> Option<SystemTime> {
    let entries = data.path().read_dir().ok()?.flatten();
    let times = entries.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let time = name.strip_prefix(DIVERGED_PREFIX)?.strip_prefix('-')?;
        time.parse::<u64>().ok()
    });
    let seconds = times.max()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
}
