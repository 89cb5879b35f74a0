//! Lingering close: keeps a socket open for a while after its last response (RFC 9112, 9.6).
//!
//! A closed socket responds to incoming data, such as another request or a WINDOW_UPDATE, with a
//! TCP reset, and the client then loses whatever it has not read yet.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

use crate::context::WorkerListener;
use crate::net::io::{ReadSize, Reader, Writer};
use crate::net::timer::{Progress, Timer, earlier};

/// How long a client may take to stop sending and read its last response.
pub(super) const LINGER: Duration = Duration::from_secs(2);
/// How long the input of a client that keeps sending is discarded.
pub(super) const LINGER_MAX: Duration = Duration::from_secs(30);
/// During a drain, a connection is closed once it has been idle for this long. A busy one is closed
/// with its next response.
pub(crate) const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Shuts a connection down, and discards input until the client closes too, or has been sent
/// everything and is silent for [`LINGER`].
///
/// This takes at most `duration_max`. During a drain, that time counts from when everything is
/// sent, and the drain deadline applies as well. The discarding then lasts `drain_max`.
pub(super) async fn linger(
    mut reader: Reader,
    mut writer: Writer,
    duration_max: Duration,
    drain_max: Duration,
    listener: &WorkerListener,
    timer: &mut Timer,
) {
    let started = Instant::now();
    let activity = Progress::new(started);
    // Cancelling a drain does not take back the time that it granted.
    let granted = Cell::new(started + duration_max);
    let deadline = || {
        granted.update(|current| listener.drain_deadline().unwrap_or(current));
        Some(granted.get())
    };
    // If the deadline passes, the kernel finishes alone, so it needs the TLS close_notify now.
    writer.send_close_notify();
    let finished = async {
        tokio::select! {
            biased;
            () = writer.wait_sent() => {}
            () = discard(&mut reader, &activity) => {}
        }
        writer.shutdown().await
    };
    if let Ok(Ok(())) = timer.until(deadline, finished).await {
        activity.mark();
        let sent = Instant::now();
        let latest = || match listener.is_draining() {
            true => sent + drain_max,
            false => sent + duration_max,
        };
        let idle_deadline = || earlier(deadline(), Some(activity.deadline(LINGER).min(latest())));
        let _ = timer
            .until(idle_deadline, discard(&mut reader, &activity))
            .await;
    }
}

/// Discards input until the connection is closed.
async fn discard(reader: &mut Reader, activity: &Progress) {
    while let Ok(1..) = reader.fill(ReadSize::Small).await {
        reader.buffer.clear();
        activity.mark();
    }
}
