//! The monotonic clock.

use std::time::Instant;

/// The time on tokio's clock, which chitchat reads too, and which the simulation replaces.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}
