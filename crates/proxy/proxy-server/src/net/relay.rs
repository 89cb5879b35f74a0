//! How the two directions of a TCP connection or tunnel end.
//!
//! A half-close is passed on while the other direction continues. A reset ends both, but only after
//! the data that preceded it has been sent.

use std::cell::Cell;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use super::io::CopyError;
use super::timer::Progress;

/// How long a reset waits for a peer that does not take the data before it.
const RESET_TIMEOUT: Duration = Duration::from_secs(30);

/// The limits of [`linger`], after which an upstream learns that its client is gone.
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);
const LINGER_BYTES_MAX: usize = 1 << 20;

/// One direction of a relay: a source and a sink.
pub(crate) trait Direction {
    /// Copies until the source has ended, and leaves the sink open.
    async fn copy(&mut self, progress: &Progress) -> Result<(), CopyError>;

    /// Ends the sink's direction.
    async fn half_close(&mut self) -> io::Result<()>;

    /// Waits until the sink holds no data that a reset would discard.
    async fn drain(&mut self);

    /// Drops the source's next data, and returns its size. `None` once it has ended or failed.
    async fn discard(&mut self) -> Option<usize>;
}

/// The state of a relay. It still shows what has happened if [`Relay::run`] is cancelled.
#[derive(Debug, Default)]
pub(crate) struct Relay {
    pub(crate) client: Side,
    pub(crate) upstream: Side,
    first_failure: Cell<Option<Failure>>,
}

/// One of the two connections.
#[derive(Debug, Default)]
pub(crate) struct Side {
    /// Nothing more that it sends will be passed on.
    is_done: Cell<bool>,
    /// It has half-closed, and all that it sent has been passed on.
    is_closed: Cell<bool>,
    error: Cell<Option<ErrorKind>>,
    /// After this side has closed its socket, the other one gets time to finish.
    is_awaited: bool,
}

/// A failed read or write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Failure {
    /// It concerns the client's connection, and not the upstream's.
    pub(crate) is_client: bool,
    /// That side or the upstream had already half-closed.
    pub(crate) is_late: bool,
}

impl Side {
    /// Whether the other side must be reset, so that it does not take truncated data for complete.
    pub(crate) fn is_aborted(&self) -> bool {
        // Many TLS servers close without `close_notify`.
        !self.is_closed.get() && (self.error.get()).is_some_and(|it| it != ErrorKind::UnexpectedEof)
    }

    /// The kernel reports a reset once, so after a write has seen it, reading ends as if cleanly.
    fn was_reset(&self) -> bool {
        self.error.get().is_some_and(|it| !is_closed_socket(it))
    }
}

impl Relay {
    /// For a tunnel to another node. A caller that has sent and closed refuses the response, and
    /// aborting the tunnel at once could discard what it has sent.
    pub(crate) fn lingering() -> Self {
        let mut relay = Self::default();
        relay.client.is_awaited = true;
        relay
    }

    pub(crate) fn first_failure(&self) -> Option<Failure> {
        self.first_failure.get()
    }

    /// Returns when both connections can be closed.
    pub(crate) async fn run(
        &self,
        to_upstream: &mut impl Direction,
        to_client: &mut impl Direction,
        progress: &Progress,
    ) {
        tokio::select! {
            biased;
            () = self.one_way(to_upstream, &self.client, &self.upstream, progress) => {}
            () = self.one_way(to_client, &self.upstream, &self.client, progress) => {}
        }
    }

    /// A failure of `to` is left to the other direction, which first passes on what `to` has sent.
    async fn one_way(
        &self,
        direction: &mut impl Direction,
        from: &Side,
        to: &Side,
        progress: &Progress,
    ) {
        let written = match direction.copy(progress).await {
            Ok(()) if !from.was_reset() => {
                let closed = direction.half_close().await;
                from.is_closed.set(closed.is_ok());
                closed.map_err(|it| it.kind())
            }
            Err(CopyError::Write(kind)) => Err(kind),
            read => {
                if let Err(CopyError::Read(kind)) = read {
                    self.fail(from, kind);
                }
                // Boxed, so that the timers do not enlarge the future of every connection.
                let _ = Box::pin(timeout(RESET_TIMEOUT, direction.drain())).await;
                return;
            }
        };
        if let Err(kind) = written {
            self.fail(to, kind);
            if to.is_awaited && is_closed_socket(kind) {
                let _ = Box::pin(timeout(LINGER_TIMEOUT, linger(direction))).await;
            }
        }
        from.is_done.set(true);
        match written {
            _ if to.is_done.get() => {}
            Ok(()) => pending().await,
            Err(_) => Box::pin(discard_until_stalled(direction, progress)).await,
        }
    }

    fn fail(&self, side: &Side, kind: ErrorKind) {
        if !side.was_reset() {
            side.error.set(Some(kind));
        }
        let failure = Failure {
            is_client: std::ptr::eq(side, &raw const self.client),
            is_late: side.is_closed.get() || self.upstream.is_closed.get(),
        };
        self.first_failure.update(|first| first.or(Some(failure)));
    }
}

/// Whether a write has failed because the peer had closed its socket in order.
fn is_closed_socket(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::BrokenPipe | ErrorKind::NotConnected)
}

async fn linger(direction: &mut impl Direction) {
    let mut total = 0;
    while total < LINGER_BYTES_MAX
        && let Some(count) = direction.discard().await
    {
        total += count;
    }
}

/// Keeps reading, because a sender that is blocked might never read what it is still owed.
async fn discard_until_stalled(direction: &mut impl Direction, progress: &Progress) {
    progress.mark();
    let mut is_open = true;
    while Instant::now() < progress.deadline(RESET_TIMEOUT) {
        tokio::select! {
            count = direction.discard(), if is_open => is_open = count.is_some(),
            () = sleep_until(progress.deadline(RESET_TIMEOUT)) => {}
        }
    }
}
