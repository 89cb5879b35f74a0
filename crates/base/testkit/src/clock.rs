//! Lets a test use tokio's paused clock together with loopback sockets.
//!
//! A paused runtime jumps to its next timer whenever no task is runnable, even if a socket is ready,
//! so every timeout would expire at once. With [`start_ticking`] the clock advances a millisecond at
//! a time, after a fixed number of polls of the sockets. Time then depends on the test's progress,
//! and not on the machine's load.
//!
//! The clock waits for `spawn_blocking`. It does not wait for other threads or processes, or for the
//! kernel's timers, such as that of delayed ACKs: set `TCP_NODELAY`.

use std::cell::Cell;
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

/// The resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);
/// Each poll moves a message by one hop, so this is about one proxied request.
const POLLS_PER_TICK: usize = 8;

thread_local! {
    static IS_TICKING: Cell<bool> = const { Cell::new(false) };
}

/// Whether the current runtime's clock is paused.
pub fn is_paused() -> bool {
    let before = Instant::now();
    std::thread::sleep(Duration::from_micros(1));
    Instant::now() == before
}

/// Advances this test's paused clock in ticks from now on. Further calls have no effect.
pub fn start_ticking() {
    if IS_TICKING.replace(true) {
        return;
    }
    tokio::spawn(async {
        loop {
            for _ in 0..POLLS_PER_TICK {
                yield_now().await;
            }
            sleep(TICK).await;
        }
    });
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixDatagram;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn detects_a_paused_clock() {
        assert!(!is_paused());
        tokio::time::pause();
        assert!(is_paused());
    }

    #[tokio::test(start_paused = true)]
    async fn neither_io_nor_a_stall_causes_a_timeout() {
        start_ticking();
        let (sender, receiver) = UnixDatagram::pair().unwrap();
        let exchange = async {
            sender.send(b"x").await.unwrap();
            std::thread::sleep(10 * TICK);
            receiver.recv(&mut [0]).await.unwrap();
        };
        timeout(2 * TICK, exchange).await.unwrap();
        assert!(timeout(2 * TICK, receiver.recv(&mut [0])).await.is_err());
    }
}
