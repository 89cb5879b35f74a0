//! A listener that moves to another port and back, and callers who keep at both ports meanwhile.
//!
//! Where it has left, nobody is accepted. Whoever was accepted is answered until an answer says
//! `connection: close`, or is closed after a second of silence (docs/operations.md, on draining).

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::json;

use super::{MOVES, client, put, slow_request};
use crate::harness::{Connection, DRAIN_IDLE, Mesh, get, until};

/// At each port one caller connects anew after so many requests, and one only when it is told to.
const REQUESTS_PER_CONNECTION: [usize; 2] = [3, usize::MAX];
/// So many requests of the callers are answered at a port before the listener leaves it.
const RESPONSES_PER_MOVE: usize = 10;
/// The pause between two requests: steady, but the machine is shared.
const PAUSE: Duration = Duration::from_millis(3);
const GET: &[u8] = b"GET / HTTP/1.1\r\nhost: plain.test\r\n\r\n";

/// Who moves a listener to another port and back, over and over.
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

    /// How many moves there were, and how many requests were answered at each port.
    pub(super) fn stop(self) -> (usize, [usize; 2]) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("every move goes well")
    }
}

/// A request that is under way when its listener moves is answered; whoever comes then is served at
/// the new port, and refused at the old one.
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
        client.put(put(&moved)).await.expect("it is written");
        let response = in_flight
            .read_response()
            .expect("it is answered on the old port");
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

/// What the mover and the callers know of each other.
#[derive(Default)]
struct Shared {
    /// Counts up before and after each move. Of four: 0 at the first port, 2 at the second one.
    phase: AtomicUsize,
    /// Answers by port.
    responses: [AtomicUsize; 2],
    stop: AtomicBool,
}

/// All who call, at both ports. One to whom something happens that may not, panics.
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

    /// Waits for more answers at this port; false if a caller has failed.
    fn are_served(&self, index: usize) -> bool {
        let responses = || self.shared.responses[index].load(Ordering::Relaxed);
        let has_failed = || self.threads.iter().any(JoinHandle::is_finished);
        let goal = responses() + RESPONSES_PER_MOVE;
        until("callers are served where the listener is", || {
            responses() >= goal || has_failed()
        });
        !has_failed()
    }

    /// How many requests were answered at each port.
    fn stop(mut self) -> [usize; 2] {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in std::mem::take(&mut self.threads) {
            thread.join().expect("no caller is harmed by a move");
        }
        [0, 1].map(|index| self.shared.responses[index].load(Ordering::Relaxed))
    }
}

impl Drop for Callers {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

/// One who calls at one port, whether the listener is there or not.
struct Caller {
    shared: Arc<Shared>,
    /// Which of the two ports.
    port_index: usize,
    address: SocketAddr,
    /// So many at most on one connection.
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

    /// Whether the listener was not surely at this port for all the time since that phase.
    fn may_have_left(&self, phase: usize) -> bool {
        phase % 4 != self.port_index * 2 || self.shared.phase.load(Ordering::SeqCst) != phase
    }

    /// Uses a connection to its end. The proxy cannot count it as idle from earlier than `since`.
    fn send_requests(&self, mut connection: Connection, phase: usize, mut since: Instant) {
        for completed in 0..self.requests {
            let started = Instant::now();
            let sent = connection.send(GET);
            // Only on a machine that holds this thread up.
            let was_idle = since.elapsed() >= DRAIN_IDLE;
            let response = match sent.and_then(|()| connection.read_response()) {
                Ok(response) => response,
                Err(error) => {
                    // The kernel resets whom it connected between the last accept and the close.
                    let is_unaccepted = completed == 0 && is_reset(&error);
                    let is_closed = is_reset(&error) || error.kind() == ErrorKind::UnexpectedEof;
                    assert!(
                        connection.is_awaiting_response()
                            && self.may_have_left(phase)
                            && (is_unaccepted || (was_idle && is_closed)),
                        "a request to {} is lost after {completed} answers: {error}",
                        self.address
                    );
                    return;
                }
            };
            assert_eq!(response.status, 200, "{response:?}");
            self.shared.responses[self.port_index].fetch_add(1, Ordering::Relaxed);
            if !response.is_keep_alive() {
                assert!(self.may_have_left(phase), "nothing drains: {response:?}");
                let end = connection.read_response().expect_err("nothing more comes");
                assert!(
                    end.kind() == ErrorKind::UnexpectedEof && connection.is_awaiting_response(),
                    "a connection to {} is not closed in order: {end}",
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
