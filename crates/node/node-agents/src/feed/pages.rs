//! Turns the difference between two views into the pages of an update for one agent.
//!
//! A page is rendered only when the connection can take it. So a slow agent holds references to
//! shared entries, never copies, and skips the revisions that it had no time for.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use control_api::agent as pb;

use crate::feed::agent_view::AgentView;
use crate::feed::entry::{Entry, Resealer};

/// A page ends with the entry that takes it past this size.
const PAGE_BYTES: usize = 256 << 10;
/// The most changes that one page examines. It bounds the time for which a page holds its thread.
const PAGE_CHANGES_MAX: usize = 512;

/// The updates of one agent.
pub(super) struct Pages {
    resealer: Resealer,
    /// What the agent has once `queue` is sent.
    sent: AgentView,
    /// The digests that the agent reported; consumed by the first update.
    reported: BTreeMap<String, u64>,
    queue: VecDeque<Queued>,
    /// The position of the update in `queue`; `None` once its last page is out.
    position: Option<pb::Position>,
    /// The entries whose private key this server could not open.
    unopened: BTreeSet<Arc<str>>,
}

struct Queued {
    key: Arc<str>,
    /// `None` deletes the key.
    entry: Option<Entry>,
    /// Whether the agent has some version of the entry.
    is_held: bool,
}

impl Pages {
    pub(super) fn new(resealer: Resealer, reported: BTreeMap<String, u64>) -> Self {
        Self {
            resealer,
            sent: AgentView::empty(),
            reported,
            queue: VecDeque::new(),
            position: None,
            unopened: BTreeSet::new(),
        }
    }

    /// Whether an update to `entries` is too large to start on a thread that other tasks share.
    pub(super) fn is_large(&self, entries: &AgentView) -> bool {
        let mut changes = entries.changed_since(&self.sent);
        self.reported.len() > PAGE_CHANGES_MAX || changes.nth(PAGE_CHANGES_MAX).is_some()
    }

    /// Whether a new data key on this server could complete an entry.
    pub(super) fn has_unopened(&self) -> bool {
        !self.unopened.is_empty()
    }

    /// Queues the changes that lead to `entries`, and returns whether there are any. The previous
    /// update must be over.
    pub(super) fn prepare(&mut self, entries: &AgentView) -> bool {
        let reported = self.reported.keys().map(String::as_str);
        let gone = reported.filter(|key| entries.get(key).is_none());
        let mut keys: BTreeSet<Arc<str>> = gone.map(Arc::from).collect();
        keys.extend(entries.changed_since(&self.sent).cloned());
        keys.append(&mut self.unopened);
        self.queue.extend(keys.into_iter().map(|key| Queued {
            entry: entries.get(&key).cloned(),
            is_held: self.sent.get(&key).is_some() || self.reported.contains_key(&*key),
            key,
        }));
        self.sent = entries.clone();
        !self.queue.is_empty()
    }

    /// Starts to send what is queued, as the update to `position`.
    pub(super) fn start(&mut self, position: pb::Position) {
        self.position = Some(position);
    }

    /// The next page; `None` if the update is over.
    pub(super) fn next(&mut self) -> Option<pb::SubscribeResponse> {
        self.position.as_ref()?;
        let mut page = pb::SubscribeResponse::default();
        let mut bytes = 0;
        for _ in 0..PAGE_CHANGES_MAX {
            let Some(queued) = self.queue.pop_front() else {
                page.position = self.position.take();
                break;
            };
            let reported = self.reported.remove(&*queued.key);
            let Some(entry) = &queued.entry else {
                page.deleted.push(queued.key.to_string());
                continue;
            };
            let rendered = self.resealer.render(&queued.key, entry);
            if rendered.is_unopened {
                self.unopened.insert(queued.key);
            }
            // A key that the agent cannot open must not replace one that it can. A new one is sent
            // all the same, so that the rest of the config links and the agent reports the error.
            if reported == Some(rendered.digest) || (rendered.is_unopened && queued.is_held) {
                continue;
            }
            bytes += rendered.entry.value.len();
            page.entries.push(rendered.entry);
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        Some(page)
    }
}
