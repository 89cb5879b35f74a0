//! The connection to one `skein run` process, shared by the tasks that send to it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::time::Duration;

use service_local::Channel;
use service_local::protocol::{NodeMessage, RunMessage};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// A process that takes longer to respond, as a suspended one does, is skipped until it has.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Further searches fail until some have a response.
const MAX_PENDING_SEARCHES: usize = 2048;
const QUEUE_LENGTH: usize = 64;
/// A wait that takes longer is reported to the user.
const SLOW_WAIT: Duration = Duration::from_secs(3);

/// Sends to the process.
#[derive(Debug, Clone)]
pub(super) struct Peer(mpsc::Sender<Outgoing>);

/// Does the I/O of a [`Peer`].
pub(super) struct Driver {
    queue: mpsc::Receiver<Outgoing>,
    pending: BTreeMap<u64, Search>,
    next_id: u64,
}

#[derive(Debug)]
enum Outgoing {
    Message(NodeMessage),
    Search(u32, oneshot::Sender<bool>),
}

struct Search {
    sent: Instant,
    response: oneshot::Sender<bool>,
}

impl Peer {
    pub(super) fn new() -> (Self, Driver) {
        let (sender, queue) = mpsc::channel(QUEUE_LENGTH);
        let driver = Driver {
            queue,
            pending: BTreeMap::new(),
            next_id: 0,
        };
        (Self(sender), driver)
    }

    /// Sends a message, unless the session has ended.
    pub(super) async fn send(&self, message: NodeMessage) {
        let _ = self.0.send(Outgoing::Message(message)).await;
    }

    /// Whether the session has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Whether the process's command holds a socket; `None` if the process does not respond.
    pub(super) async fn holds_socket(&self, inode: u32) -> Option<bool> {
        let (sender, response) = oneshot::channel();
        let exchange = async {
            self.0.send(Outgoing::Search(inode, sender)).await.ok()?;
            response.await.ok()
        };
        timeout(RESPONSE_TIMEOUT, exchange).await.ok()?
    }

    /// Awaits `wait`, and reports what it is waiting for if it is slow.
    pub(super) async fn report_if_slow<T>(
        &self,
        wait: impl Future<Output = T>,
        reason: impl Fn() -> String,
    ) -> T {
        let mut wait = pin!(wait);
        loop {
            tokio::select! {
                result = &mut wait => return result,
                () = sleep(SLOW_WAIT) => {}
            }
            let reason = reason();
            self.send(NodeMessage::Waiting { reason }).await;
        }
    }
}

impl Driver {
    /// Exchanges messages until the connection fails. Notifies `drain` when the process asks for it.
    pub(super) async fn run(
        mut self,
        channel: &mut Channel,
        drain: &Notify,
    ) -> io::Result<Infallible> {
        loop {
            tokio::select! {
                Some(outgoing) = self.queue.recv() => {
                    if let Some(message) = self.message_for(outgoing) {
                        channel.send(&message)?;
                    }
                }
                message = channel.receive() => match message? {
                    RunMessage::SocketFound { id, found } => {
                        if let Some(search) = self.pending.remove(&id) {
                            let _ = search.response.send(found);
                        }
                    }
                    RunMessage::Drain => drain.notify_one(),
                    RunMessage::Open(_) | RunMessage::Unknown => {}
                },
            }
        }
    }

    /// The message to write, if any. A search that is not sent fails at once.
    fn message_for(&mut self, outgoing: Outgoing) -> Option<NodeMessage> {
        let (inode, response) = match outgoing {
            Outgoing::Message(message) => return Some(message),
            Outgoing::Search(inode, response) => (inode, response),
        };
        let oldest = self.pending.values().next();
        let is_stalled = oldest.is_some_and(|search| search.sent.elapsed() >= RESPONSE_TIMEOUT);
        if is_stalled || self.pending.len() >= MAX_PENDING_SEARCHES {
            return None;
        }
        self.next_id += 1;
        let (id, sent) = (self.next_id, Instant::now());
        self.pending.insert(id, Search { sent, response });
        Some(NodeMessage::FindSocket { id, inode })
    }
}
