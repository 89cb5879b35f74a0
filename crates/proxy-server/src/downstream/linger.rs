//! The time between a connection's last answer and the closing of its socket (RFC 9112, 9.6).
//!
//! A closed socket answers whatever still comes, a further request or a WINDOW_UPDATE, with a reset, and the client
//! loses what it has not received yet. Owns how long it stays open for that. Never looks at what comes.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

use super::http1::LINGER;
use crate::context::WorkerListener;
use crate::net::io::{ReadSize, Reader, Writer};
use crate::net::timer::{Progress, Timer, earlier};

/// Ends a connection, and reads on until the client does so too, or was sent all and is silent for [`LINGER`].
/// That may take `longest`; in a drain that counts from when all is sent, and ends with the drain's deadline.
pub(crate) async fn linger(
    (mut reader, mut writer): (Reader, Writer),
    duration_max: Duration,
    slot: &WorkerListener,
    timer: &mut Timer,
) {
    let began = Instant::now();
    let activity = Progress::new(began);
    // A drain that is called off does not take back the time that it gave.
    let granted = Cell::new(began + duration_max);
    let deadline = || {
        granted.update(|given| slot.drain_deadline().unwrap_or(given));
        Some(granted.get())
    };
    // If the time runs out, the kernel goes on alone: it must have the end of TLS by then.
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
        let latest = activity.deadline(duration_max);
        let limit = || earlier(deadline(), Some(activity.deadline(LINGER).min(latest)));
        let _ = timer.until(limit, discard(&mut reader, &activity)).await;
    }
}

/// Reads to the end.
async fn discard(reader: &mut Reader, activity: &Progress) {
    while let Ok(1..) = reader.fill(ReadSize::Small).await {
        reader.buffer.clear();
        activity.mark();
    }
}
