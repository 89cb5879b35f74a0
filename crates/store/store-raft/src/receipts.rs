//! The results of recent writes that had an id (Raft dissertation, 6.3).
//!
//! They are replicated state: every member derives the same bytes from the log. They are appended
//! to pages, and the oldest page is dropped when it is too old or the pages are too large. An id
//! names a log index from before its write, so an id that may have been dropped can be refused.

mod entry;
pub(crate) mod recorder;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use store_mvcc::{Caller, ProposalId};

pub use self::entry::{NOTE_BYTES_MAX, Receipt};

/// About 200,000 puts. Like the other limits here, it must be the same on all members.
const BYTES_MAX: u64 = 8 << 20;
/// How long a receipt is kept, by a clock that runs only while there is a leader.
const SECONDS_MAX: u64 = 300;
/// The open page is copied for each published state, so it is closed at this size or age.
const PAGE_BYTES: usize = 8 << 10;
const PAGE_SECONDS: u64 = 30;
/// A larger response is not kept.
const RESPONSE_BYTES_MAX: usize = 128 << 10;
/// The limit once half of the space has filled within [`BUSY_SECONDS`], so that a few large responses
/// do not displace every other client's.
const BUSY_RESPONSE_BYTES_MAX: usize = 1 << 10;
const BUSY_SECONDS: u64 = 60;

/// All receipts. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Receipts {
    /// `None` below cluster version 0.5.
    head: Option<Head>,
    closed: Arc<VecDeque<Arc<Page>>>,
    open: Option<Arc<Page>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Head {
    /// No receipt of an entry after this index has been dropped.
    #[prost(uint64, tag = "1")]
    horizon: u64,
    /// The number of the newest page.
    #[prost(uint64, tag = "2")]
    last_page: u64,
    #[prost(uint64, tag = "3")]
    bytes: u64,
    /// In seconds.
    #[prost(uint64, tag = "4")]
    clock: u64,
    /// The term and the leader's uptime when the clock was last advanced.
    #[prost(uint64, tag = "5")]
    term: u64,
    #[prost(uint64, tag = "6")]
    uptime: u64,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct Page {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(uint64, tag = "2")]
    opened_at: u64,
    /// The log index of its newest receipt.
    #[prost(uint64, tag = "3")]
    last_index: u64,
    #[prost(bytes = "vec", tag = "4")]
    entries: Vec<u8>,
}

/// A record of a snapshot, or a row of the backend. It has one of its fields. Their tags differ from
/// those of a key-value's row, so that an older version cannot mistake it for one.
#[derive(Message)]
struct Part {
    #[prost(message, optional, tag = "3")]
    head: Option<Head>,
    #[prost(message, optional, tag = "4")]
    page: Option<Page>,
}

impl Receipts {
    pub(crate) fn is_enabled(&self) -> bool {
        self.head.is_some()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.head.map_or(0, |head| head.bytes)
    }

    /// What became of a write, or `None` if it can still be applied.
    pub(crate) fn find(&self, caller: &Caller, id: &ProposalId) -> Option<Receipt> {
        let pages = self
            .pages()
            .rev()
            .take_while(|page| page.last_index > id.position);
        let mut entries = pages.flat_map(|page| entry::split(&page.entries));
        match entries.find(|entry| entry.has_id(id)) {
            Some(entry) => Some(entry.read(caller)),
            None => self.has_expired(id).then_some(Receipt::Expired),
        }
    }

    /// The encoded parts that `earlier` does not have, in the order of their numbers.
    pub(crate) fn parts_since(&self, earlier: &Self) -> impl Iterator<Item = (u64, Bytes)> {
        let encode = |head, page| Bytes::from(Part { head, page }.encode_to_vec());
        let head = self.head.map(|head| (0, encode(Some(head), None)));
        let pages = self
            .pages()
            .filter(|page| earlier.page(page.number) != Some(page));
        head.into_iter()
            .chain(pages.map(move |page| (page.number, encode(None, Some(Page::clone(page))))))
    }

    /// The numbers of the parts that only `earlier` has.
    pub(crate) fn dropped_since(&self, earlier: &Self) -> impl Iterator<Item = u64> {
        let head = (earlier.is_enabled() && !self.is_enabled()).then_some(0);
        let pages = earlier.pages().map(|page| page.number);
        head.into_iter()
            .chain(pages.filter(|number| self.page(*number).is_none()))
    }

    /// Adds the next part of [`Self::parts_since`].
    pub(crate) fn load(&mut self, part: Bytes) -> Result<(), prost::DecodeError> {
        let Part { head, page } = Part::decode(part)?;
        self.head = head.or(self.head);
        if let Some(page) = page {
            self.open_page(page);
        }
        Ok(())
    }

    fn response_budget(&self) -> usize {
        match self.head.zip(self.closed.front()) {
            Some((head, oldest))
                if head.bytes > BYTES_MAX / 2 && head.clock < oldest.opened_at + BUSY_SECONDS =>
            {
                BUSY_RESPONSE_BYTES_MAX
            }
            _ => RESPONSE_BYTES_MAX,
        }
    }

    fn has_expired(&self, id: &ProposalId) -> bool {
        self.head.is_none_or(|head| id.position < head.horizon)
    }

    fn pages(&self) -> impl DoubleEndedIterator<Item = &Arc<Page>> {
        self.closed.iter().chain(&self.open)
    }

    fn page(&self, number: u64) -> Option<&Arc<Page>> {
        let offset = number.checked_sub(self.pages().next()?.number)?;
        self.pages().nth(usize::try_from(offset).ok()?)
    }

    fn open_page(&mut self, page: Page) {
        if let Some(mut full) = self.open.replace(Arc::new(page)) {
            Arc::make_mut(&mut full).entries.shrink_to_fit();
            Arc::make_mut(&mut self.closed).push_back(full);
        }
    }

    /// Lets `write` append a receipt of the log entry at `index`.
    fn push(&mut self, index: u64, write: impl FnOnce(&mut Vec<u8>)) {
        let Some(mut head) = self.head else { return };
        let is_full = |page: &Page| {
            page.entries.len() >= PAGE_BYTES || head.clock >= page.opened_at + PAGE_SECONDS
        };
        if self.open.as_deref().is_none_or(is_full) {
            head.last_page += 1;
            self.open_page(Page {
                number: head.last_page,
                opened_at: head.clock,
                ..Page::default()
            });
        }
        let page = Arc::make_mut(self.open.get_or_insert_default());
        let before = page.entries.len();
        write(&mut page.entries);
        page.last_index = index;
        head.bytes += (page.entries.len() - before) as u64;
        self.head = Some(head);
    }

    /// Counts the time since the same leader's last entry. No two machines' clocks are compared.
    pub(crate) fn advance_clock(&mut self, term: u64, uptime: u64) {
        let Some(head) = &mut self.head else { return };
        if head.term == term {
            head.clock += uptime
                .saturating_sub(head.uptime)
                .min(SECONDS_MAX + PAGE_SECONDS);
        }
        (head.term, head.uptime) = (term, uptime);
    }

    fn drop_old_pages(&mut self) {
        let Some(head) = &mut self.head else { return };
        while let Some(oldest) = self.closed.front().or(self.open.as_ref())
            && (head.bytes > BYTES_MAX
                || head.clock >= oldest.opened_at + PAGE_SECONDS + SECONDS_MAX)
        {
            head.horizon = oldest.last_index;
            head.bytes -= oldest.entries.len() as u64;
            if Arc::make_mut(&mut self.closed).pop_front().is_none() {
                self.open = None;
            }
        }
    }
}

#[cfg(test)]
mod tests;
