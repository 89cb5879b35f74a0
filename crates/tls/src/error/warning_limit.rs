//! Limits how often failed handshakes are logged as warnings, since any peer can cause them.
//!
//! Never limits counters: metrics count every failure.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::clock::now;
use crate::error::connection::TlsErrorKind;

/// At most one warning is logged per error kind within this many seconds.
const INTERVAL_SECONDS: u64 = 10;

/// When each error kind was last logged, in seconds since the Unix epoch.
#[derive(Debug, Default)]
pub(crate) struct WarningLimit([AtomicU64; TlsErrorKind::ALL.len()]);

impl WarningLimit {
    /// Whether an error of this kind should be logged now. If so, it counts as logged.
    pub(crate) fn allows(&self, class: TlsErrorKind) -> bool {
        self.allows_at(class, now())
    }

    fn allows_at(&self, class: TlsErrorKind, now: u64) -> bool {
        let logged = &self.0[class as usize];
        let last = logged.load(Ordering::Relaxed);
        // The difference is absolute because the clock may be set back.
        now.abs_diff(last) >= INTERVAL_SECONDS && logged.swap(now, Ordering::Relaxed) == last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_logged_once_per_interval() {
        let limit = WarningLimit::default();
        let allowed =
            [1000, 1000, 1009, 1010, 500].map(|now| limit.allows_at(TlsErrorKind::Alpn, now));
        assert_eq!(allowed, [true, false, false, true, true]);
        assert!(limit.allows_at(TlsErrorKind::Alert, 500));
    }
}
