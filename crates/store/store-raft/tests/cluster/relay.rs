//! TCP relays between nodes that can delay, throttle or hold traffic.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// The maximum number of bytes forwarded at a time.
const CHUNK_BYTES: usize = 4 * 1024;

/// How the bytes in one direction are forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flow {
    Free,
    /// One chunk per interval.
    Slow(Duration),
    /// Held until the flow changes.
    Held,
}

/// A relay whose two directions can be controlled separately.
pub(crate) struct Relay {
    pub(crate) addr: SocketAddr,
    pub(crate) requests: watch::Sender<Flow>,
    pub(crate) responses: watch::Sender<Flow>,
    /// Connections with a request that is held.
    held: Arc<AtomicUsize>,
    _connections: JoinSet<()>,
}

impl Relay {
    pub(crate) async fn to(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (requests, responses) = (
            watch::Sender::new(Flow::Free),
            watch::Sender::new(Flow::Free),
        );
        let held = Arc::<AtomicUsize>::default();
        let flows = (requests.subscribe(), responses.subscribe(), held.clone());
        let mut connections = JoinSet::new();
        connections.spawn(async move {
            let mut open = JoinSet::new();
            while let Ok((caller, _)) = listener.accept().await {
                let Ok(callee) = TcpStream::connect(target).await else {
                    continue;
                };
                let (requests, responses, held) = flows.clone();
                let (caller, callee) = (caller.into_split(), callee.into_split());
                open.spawn(pass(caller.0, callee.1, requests, Some(held)));
                open.spawn(pass(callee.0, caller.1, responses, None));
            }
        });
        Self {
            addr,
            requests,
            responses,
            held,
            _connections: connections,
        }
    }

    /// How many connections have a request that is held.
    pub(crate) fn held(&self) -> usize {
        self.held.load(Ordering::SeqCst)
    }
}

/// A relay that forwards everything after a fixed delay, like a long link.
pub(crate) struct DelayingRelay {
    pub(crate) addr: SocketAddr,
    _connections: JoinSet<()>,
}

impl DelayingRelay {
    /// Each connection first waits two round trips, as for the handshakes of TCP and TLS.
    pub(crate) async fn to(target: SocketAddr, round_trip: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let mut connections = JoinSet::new();
        connections.spawn(async move {
            let mut open = JoinSet::new();
            while let Ok((caller, _)) = listener.accept().await {
                open.spawn(async move {
                    sleep(round_trip * 2).await;
                    let Ok(callee) = TcpStream::connect(target).await else {
                        return;
                    };
                    for stream in [&caller, &callee] {
                        stream.set_nodelay(true).unwrap();
                    }
                    let (caller, callee) = (caller.into_split(), callee.into_split());
                    tokio::join!(
                        pass_delayed(caller.0, callee.1, round_trip / 2),
                        pass_delayed(callee.0, caller.1, round_trip / 2),
                    );
                });
            }
        });
        Self {
            addr,
            _connections: connections,
        }
    }
}

async fn pass_delayed(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) {
    let (queue, mut queued) = mpsc::channel(1024);
    let read = async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut chunk).await {
            let delayed = (Instant::now() + delay, chunk[..length].to_vec());
            if queue.send(delayed).await.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, chunk)) = queued.recv().await {
            sleep_until(due).await;
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}

async fn pass(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut flow: watch::Receiver<Flow>,
    held: Option<Arc<AtomicUsize>>,
) {
    let mut chunk = vec![0; CHUNK_BYTES];
    while let Ok(length @ 1..) = from.read(&mut chunk).await {
        let now = *flow.borrow_and_update();
        match now {
            Flow::Free => {}
            Flow::Slow(pause) => sleep(pause).await,
            Flow::Held => {
                let count = |change: fn(&AtomicUsize)| held.as_deref().map_or((), change);
                count(|held| _ = held.fetch_add(1, Ordering::SeqCst));
                let let_go = flow.wait_for(|flow| *flow != Flow::Held).await.is_ok();
                count(|held| _ = held.fetch_sub(1, Ordering::SeqCst));
                if !let_go {
                    return;
                }
            }
        }
        if to.write_all(&chunk[..length]).await.is_err() {
            return;
        }
    }
}
