//! A listener that moves back and forth between two ports while clients keep using both.
//!
//! The old port accepts no new connections. An accepted connection is served until a response has
//! `connection: close`, or is closed after one idle second (see draining in docs/traffic/tls.md).

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::json;

use super::{MOVES, client, put, slow_request};
use crate::harness::{Connection, DRAIN_IDLE, Mesh, get, until};

/// On each port, one client reconnects after three requests, and one only when the proxy closes.
const REQUESTS_PER_CONNECTION: [usize; 2] = [3, usize::MAX];
/// Responses to wait for on a port before the listener moves again.
const RESPONSES_PER_MOVE: usize = 10;
/// Pause between requests, to leave CPU for other tests.
const PAUSE: Duration = Duration::from_millis(3);
const GET: &[u8] = b"GET / HTTP/1.1\r\nhost: plain.test\r\n\r\n";

/// A background thread that keeps moving the listener.
pub(super) struct Mover {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<(usize, [usize; 2])>,
}

impl Mover {
    pub(super) fn start(mesh: &Mesh, stop: Arc<AtomicBool>) -> Self {
        let (endpoints, node) = (mesh.endpoints(), &mesh.nodes[0]);
        let addresses = MOVES.map(|port| node.address(port));
        let thread = std::thread::spawn({
            let stop = Arc::clone(&stop);
            move || moves(&endpoints, addresses, &stop)
        });
        Self { stop, thread }
    }

    /// Returns the number of moves, and the number of responses on each port.
    pub(super) fn stop(self) -> (usize, [usize; 2]) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("every move succeeds")
    }
}

/// Moves the listener repeatedly. A request in flight must complete; afterwards the new port must
/// serve and the old one refuse connections.
#[tokio::main(flavor = "current_thread")]
async fn moves(
    endpoints: &str,
    addresses: [SocketAddr; 2],
    stop: &AtomicBool,
) -> (usize, [usize; 2]) {
    let client = client(endpoints);
    let callers = Callers::start(addresses);
    let mut made = 0;
    while callers.are_served(made % 2) && (!stop.load(Ordering::Relaxed) || made < 2) {
        let (from, to) = (addresses[made % 2], addresses[(made + 1) % 2]);
        let mut in_flight = slow_request(from);
        let bind = format!(":{}", to.port());
        let moved = json!({"kind": "Listener", "name": "moves", "bind": bind, "protocol": "http"});
        callers.shared.phase.fetch_add(1, Ordering::SeqCst);
        client.put(put(&moved)).await.expect("the write succeeds");
        let response = in_flight
            .read_response()
            .expect("a response on the old port");
        assert_eq!(response.status, 200, "{response:?}");
        until("the new port serves", || {
            get(to, "plain.test", "/").is_ok_and(|response| response.status == 200)
        });
        until("the old port is closed", || {
            Connection::open(from).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        });
        callers.shared.phase.fetch_add(1, Ordering::SeqCst);
        made += 1;
    }
    (made, callers.stop())
}

/// State shared by the mover and the clients.
#[derive(Default)]
struct Shared {
    /// Incremented before and after each move. Modulo 4, 0 means the first port and 2 the second.
    phase: AtomicUsize,
    /// Responses per port.
    responses: [AtomicUsize; 2],
    stop: AtomicBool,
}

/// The client threads of both ports. A thread panics on an unexpected failure.
struct Callers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Callers {
    fn start(addresses: [SocketAddr; 2]) -> Self {
        let shared = Arc::<Shared>::default();
        let mut threads = Vec::new();
        for (index, address) in addresses.into_iter().enumerate() {
            for requests in REQUESTS_PER_CONNECTION {
                let caller = Caller {
                    shared: Arc::clone(&shared),
                    port_index: index,
                    address,
                    requests,
                };
                threads.push(std::thread::spawn(move || caller.call()));
            }
        }
        Self { shared, threads }
    }

    /// Waits for more responses on this port. Returns false if a client has failed.
    fn are_served(&self, index: usize) -> bool {
        let responses = || self.shared.responses[index].load(Ordering::Relaxed);
        let has_failed = || self.threads.iter().any(JoinHandle::is_finished);
        let goal = responses() + RESPONSES_PER_MOVE;
        until("clients are served on the listener's port", || {
            responses() >= goal || has_failed()
        });
        !has_failed()
    }

    /// Returns the number of responses on each port.
    fn stop(mut self) -> [usize; 2] {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in std::mem::take(&mut self.threads) {
            thread.join().expect("no client fails during a move");
        }
        [0, 1].map(|index| self.shared.responses[index].load(Ordering::Relaxed))
    }
}

impl Drop for Callers {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

/// A client that keeps connecting to one port, whether or not the listener is there.
struct Caller {
    shared: Arc<Shared>,
    port_index: usize,
    address: SocketAddr,
    /// Maximum requests per connection.
    requests: usize,
}

impl Caller {
    fn call(&self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            let phase = self.shared.phase.load(Ordering::SeqCst);
            let started = Instant::now();
            match Connection::open(self.address) {
                Ok(connection) => self.send_requests(connection, phase, started),
                Err(error) => assert!(
                    (error.kind() == ErrorKind::ConnectionRefused || is_reset(&error))
                        && self.may_have_left(phase),
                    "no connection to {}: {error}",
                    self.address
                ),
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Whether the listener may have been away from this port at any time since `phase`.
    fn may_have_left(&self, phase: usize) -> bool {
        phase % 4 != self.port_index * 2 || self.shared.phase.load(Ordering::SeqCst) != phase
    }

    /// Sends requests until the connection closes. It cannot have been idle since before `since`.
    fn send_requests(&self, mut connection: Connection, phase: usize, mut since: Instant) {
        for completed in 0..self.requests {
            let started = Instant::now();
            let sent = connection.send(GET);
            // Happens only if the machine stalls this thread.
            let was_idle = since.elapsed() >= DRAIN_IDLE;
            let response = match sent.and_then(|()| connection.read_response()) {
                Ok(response) => response,
                Err(error) => {
                    // The kernel resets connections that arrive between the last accept and the
                    // close.
                    let is_unaccepted = completed == 0 && is_reset(&error);
                    let is_closed = is_reset(&error) || error.kind() == ErrorKind::UnexpectedEof;
                    assert!(
                        connection.is_awaiting_response()
                            && self.may_have_left(phase)
                            && (is_unaccepted || (was_idle && is_closed)),
                        "a request to {} was lost after {completed} responses: {error}",
                        self.address
                    );
                    return;
                }
            };
            assert_eq!(response.status, 200, "{response:?}");
            self.shared.responses[self.port_index].fetch_add(1, Ordering::Relaxed);
            if !response.is_keep_alive() {
                assert!(self.may_have_left(phase), "unexpected drain: {response:?}");
                let end = connection.read_response().expect_err("no further response");
                assert!(
                    end.kind() == ErrorKind::UnexpectedEof && connection.is_awaiting_response(),
                    "a connection to {} was not closed cleanly: {end}",
                    self.address
                );
                return;
            }
            if self.shared.stop.load(Ordering::Relaxed) {
                return;
            }
            since = started;
            std::thread::sleep(PAUSE);
        }
    }
}

fn is_reset(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
    )
}
