//! The time between a connection's last answer and the closing of its socket (RFC 9112, 9.6).
//!
//! A closed socket answers whatever still comes, a further request or a WINDOW_UPDATE, with a reset, and the client
//! loses what it has not received yet. Owns how long it stays open for that. Never looks at what comes.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

use super::http1::LINGER;
use crate::context::Slot;
use crate::net::io::{Amount, Reader, Writer};
use crate::net::timer::{Progress, Timer, earlier};

/// Ends a connection, and reads on until the client does so too, or was sent all and is silent for [`LINGER`].
/// That may take `longest`; in a drain that counts from when all is sent, and ends with the drain's deadline.
pub(crate) async fn linger(
    (mut reader, mut writer): (Reader, Writer),
    longest: Duration,
    slot: &Slot,
    timer: &mut Timer,
) {
    let began = Instant::now();
    let heard = Progress::new(began);
    // A drain that is called off does not take back the time that it gave.
    let given = Cell::new(began + longest);
    let last = || {
        given.update(|given| slot.cut_at().unwrap_or(given));
        Some(given.get())
    };
    // If the time runs out, the kernel goes on alone: it must have the end of TLS by then.
    writer.say_end();
    let finished = async {
        tokio::select! {
            biased;
            () = writer.sent() => {}
            () = discard(&mut reader, &heard) => {}
        }
        writer.finish().await
    };
    if let Ok(Ok(())) = timer.until(last, finished).await {
        heard.mark();
        let latest = heard.limit(longest);
        let limit = || earlier(last(), Some(heard.limit(LINGER).min(latest)));
        let _ = timer.until(limit, discard(&mut reader, &heard)).await;
    }
}

/// Reads to the end.
async fn discard(reader: &mut Reader, heard: &Progress) {
    while let Ok(1..) = reader.fill(Amount::Little).await {
        reader.buffer.clear();
        heard.mark();
    }
}
