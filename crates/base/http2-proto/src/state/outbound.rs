//! The sending half of a stream: its window, and what waits for its turn in the output.

use bytes::BytesMut;
use http_head::HeaderList;

use super::wakeup::Wakeup;
use crate::window::SendWindow;

/// The limit of a stream's backlog, however large the peer's window is.
const BACKLOG_BYTES_MAX: usize = 64 * 1024;

/// What a stream has yet to send.
#[derive(Debug)]
pub(crate) struct Outbound {
    pub(super) window: SendWindow,
    /// Data that waits for the connection's window, or for capacity in the output.
    pub(super) backlog: BytesMut,
    /// The largest size of the backlog since it was last empty. Its memory is freed only then.
    backlog_peak: usize,
    /// The writer has ended the stream. END_STREAM follows the backlog.
    pub(super) is_ended: bool,
    /// The trailers that follow the backlog.
    pub(super) trailers: Option<Box<HeaderList>>,
    /// It is in the connection's send queue.
    pub(super) is_queued: bool,
    /// Woken when the capacity grows or the stream fails.
    pub(crate) on_capacity: Wakeup,
    /// Woken when the stream fails.
    pub(crate) on_error: Wakeup,
}

impl Outbound {
    pub(super) fn new(window: u32) -> Self {
        Self {
            window: SendWindow::new(window),
            backlog: BytesMut::new(),
            backlog_peak: 0,
            is_ended: false,
            trailers: None,
            is_queued: false,
            on_capacity: Wakeup::default(),
            on_error: Wakeup::default(),
        }
    }

    /// How many more bytes the writer may pass.
    pub(crate) fn capacity(&self) -> usize {
        let limit = self.window.available().min(BACKLOG_BYTES_MAX);
        limit.saturating_sub(self.backlog.len())
    }

    /// Adds to the backlog, and returns by how much its memory has grown.
    pub(super) fn queue(&mut self, data: &[u8]) -> usize {
        self.backlog.extend_from_slice(data);
        let growth = self.backlog.len().saturating_sub(self.backlog_peak);
        self.backlog_peak += growth;
        growth
    }

    /// Discards the backlog, and returns the memory that [`Self::queue`] has reported.
    pub(super) fn free_backlog(&mut self) -> usize {
        self.backlog = BytesMut::new();
        std::mem::take(&mut self.backlog_peak)
    }

    /// Whether all data that the writer has passed is in the output.
    pub(crate) fn is_drained(&self) -> bool {
        self.backlog.is_empty()
    }

    /// Whether END_STREAM is in the output.
    pub(super) fn is_complete(&self) -> bool {
        self.is_ended && self.backlog.is_empty()
    }
}
