//! Flow-control windows (RFC 9113, 5.2), for a stream or a connection.

use crate::frame::U31_MAX;

/// The size of every window until SETTINGS or WINDOW_UPDATE change it.
pub(crate) const DEFAULT_WINDOW: u32 = 65_535;

/// How much the peer may still send.
#[derive(Debug)]
pub(crate) struct ReceiveWindow {
    size: usize,
    remaining: usize,
    /// Consumed by the reader, and not yet returned to the peer.
    released: usize,
}

impl ReceiveWindow {
    pub(crate) fn new(size: u32) -> Self {
        Self {
            size: size as usize,
            remaining: size as usize,
            released: 0,
        }
    }

    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// The received bytes that have not been consumed.
    pub(crate) fn unread(&self) -> usize {
        self.size - self.remaining - self.released
    }

    /// Counts received bytes. False if they exceed the window.
    pub(crate) fn try_take(&mut self, count: usize) -> bool {
        let remaining = self.remaining.checked_sub(count);
        self.remaining = remaining.unwrap_or(self.remaining);
        remaining.is_some()
    }

    /// Counts consumed bytes, and moves the size towards `target`: it can shrink only by
    /// withholding those bytes. Returns the increment for a WINDOW_UPDATE if one is due.
    ///
    /// The threshold follows what remains rather than the full size, so that stalled streams, which
    /// hold part of the connection's window, cannot keep the rest from being returned.
    pub(crate) fn release(&mut self, count: usize, target: usize) -> Option<u32> {
        let granted = self.size - self.released - count;
        self.size = target.max(granted);
        self.released = self.size - granted;
        if self.released == 0 || self.released < self.remaining / 2 {
            return None;
        }
        let increment = std::mem::take(&mut self.released);
        self.remaining += increment;
        Some(increment as u32)
    }
}

/// How much may still be sent. It is negative if SETTINGS took back more than remained.
#[derive(Debug)]
pub(crate) struct SendWindow(i64);

impl SendWindow {
    pub(crate) fn new(size: u32) -> Self {
        Self(size.into())
    }

    pub(crate) fn available(&self) -> usize {
        usize::try_from(self.0).unwrap_or(0)
    }

    pub(crate) fn take(&mut self, count: usize) {
        self.0 -= count as i64;
    }

    /// False if the window overflows.
    pub(crate) fn try_adjust(&mut self, change: i64) -> bool {
        self.0 += change;
        self.0 <= U31_MAX.into()
    }
}
