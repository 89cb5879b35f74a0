//! An HTTP/3 listener's accept loop on one worker.
//!
//! The address in a client's first packet may be forged. A connection therefore counts against the
//! worker's and the client's limits only after a Retry or the handshake has validated it.

mod connection;
mod handshake;

use std::rc::Rc;
use std::sync::Arc;

use proxy_http3::{Endpoint, Initial};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{JoinSet, yield_now};

use self::handshake::{Admission, Handshake, Permits};
use crate::context::{Worker, WorkerListener};
use crate::downstream::drain::{CloseCommand, drain_connections, log_panic};

/// With this many handshakes from unvalidated addresses, new clients get a Retry.
const UNVALIDATED_MAX: usize = 64;

/// Accepts and serves connections until it receives a [`CloseCommand`], then drains. They need the
/// endpoint until then, so a successor shares it.
pub(crate) async fn run(
    worker: Rc<Worker>,
    listener: Rc<WorkerListener>,
    endpoint: Rc<Endpoint>,
    mut close: oneshot::Receiver<CloseCommand>,
) {
    let mut connections = JoinSet::new();
    let unvalidated = Arc::new(Semaphore::new(UNVALIDATED_MAX));
    let close = loop {
        tokio::select! {
            biased;
            Ok(command) = &mut close, if !close.is_terminated() => break command,
            Some(ended) = connections.join_next() => log_panic(ended),
            initial = endpoint.next_initial() => {
                let Some(admission) = admit(&worker, &listener, &initial, &unvalidated) else {
                    turn_away(&listener, &endpoint, initial);
                    continue;
                };
                let handshake = Handshake::new(worker.clone(), listener.clone(), &initial);
                if let Some(quic) = handshake.start(&endpoint, initial) {
                    connections.spawn_local(connection::run(quic, handshake, admission));
                }
                // A burst of handshakes must not stall established connections.
                yield_now().await;
            }
        }
    };
    if !close.keep_socket {
        endpoint.stop_accepting();
    }
    listener.start_drain(close.drain_timeout);
    let _ = close.closed.send(None);
    drain_connections(&listener, connections).await;
}

fn admit(
    worker: &Rc<Worker>,
    listener: &WorkerListener,
    initial: &Initial,
    unvalidated: &Arc<Semaphore>,
) -> Option<Admission> {
    if initial.is_validated() {
        return Permits::acquire(worker, listener, initial.peer()).map(Admission::Validated);
    }
    // A full worker refuses the client after the Retry, which is cheaper than a handshake.
    let _slot = unvalidated.clone().try_acquire_owned().ok()?;
    (worker.spare_capacity() > 0).then_some(Admission::Unvalidated { _slot })
}

fn turn_away(listener: &WorkerListener, endpoint: &Endpoint, initial: Initial) {
    if initial.is_validated() {
        return endpoint.refuse(initial);
    }
    let active = listener.active();
    active.counters(listener.worker).http3.retries.increment();
    endpoint.retry(initial);
}
