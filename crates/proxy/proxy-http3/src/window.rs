//! Grows a connection's receive window for stalled uploads, so that they leave some to the others.
//!
//! Otherwise uploads that wait for a busy upstream would block the one that it is reading.

use http2_proto::WindowBudget;

/// A connection's part of the budget. QUIC cannot take back a window, so it never shrinks.
#[derive(Debug, Default)]
pub(crate) struct WindowLoan {
    pub(crate) budget: WindowBudget,
    bytes: usize,
}

impl WindowLoan {
    /// The new size of a window that started at `initial`, if it grows for these `unread` bytes.
    pub(crate) fn grow(&mut self, initial: usize, unread: usize) -> Option<u32> {
        // quinn announces free capacity only once it is an eighth of the window.
        let wanted = (unread + unread / 4).saturating_sub(initial / 2);
        let bytes = wanted.min(self.budget.share(self.bytes));
        if bytes <= self.bytes {
            return None;
        }
        self.budget.set_loan(&mut self.bytes, bytes);
        u32::try_from(initial + bytes).ok()
    }
}

impl Drop for WindowLoan {
    fn drop(&mut self) {
        self.budget.set_loan(&mut self.bytes, 0);
    }
}
