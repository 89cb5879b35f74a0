//! Paces new connections, so that a burst of TLS handshakes does not make all of them time out.
//!
//! The newest connection is served first. In order of arrival, every client of a long queue would
//! time out just before its handshake, and retry at the end of the queue.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::OwnedSemaphorePermit;

use crate::clients::Clients;
use crate::threads::{self, HANDSHAKES};

/// The listen backlog, capped by `somaxconn`. The usual 128 fills within milliseconds when many
/// clients connect at once, and a client whose SYN is dropped retries only after a second.
const BACKLOG: i32 = 4096;

/// The accepted connections that may wait. Further ones stay in the listen backlog.
const WAITING_MAX: usize = 2048;

/// The connections that start before their handshakes, and the runtime's other tasks, get to run.
const STARTS_PER_YIELD: u32 = 16;

/// The descriptors that a port with a limit leaves to the log and Raft, whatever else has used up
/// the others. The proxy leaves more.
const RESERVED_FDS: u64 = 32;

/// An accepted connection.
pub(crate) struct Connection {
    pub(crate) stream: TcpStream,
    pub(crate) client: SocketAddr,
    /// Counts the descriptor towards the port's limit.
    pub(crate) permit: OwnedSemaphorePermit,
}

/// The connections of a listener that are not being served yet.
pub(crate) struct AcceptQueue {
    listener: TcpListener,
    clients: Arc<Clients>,
    waiting: VecDeque<Connection>,
    started: u32,
    has_tls: bool,
    /// Completes when the handshakes of the connections that have started have had their turn.
    pause: Option<BoxFuture<'static, ()>>,
}

impl AcceptQueue {
    pub(crate) fn new(listener: TcpListener, clients: Arc<Clients>, has_tls: bool) -> Self {
        // The socket is already listening, so this only raises the backlog. The port works without it.
        let _ = SockRef::from(&listener).listen(BACKLOG);
        Self {
            listener,
            clients,
            waiting: VecDeque::new(),
            started: 0,
            has_tls,
            pause: None,
        }
    }

    /// The next connection to serve. Cancel safe.
    pub(crate) async fn next(&mut self) -> io::Result<Connection> {
        if self.started == STARTS_PER_YIELD {
            self.started = 0;
            let turn = threads::run(
                self.has_tls.then_some(&HANDSHAKES),
                tokio::task::yield_now(),
            );
            self.pause = Some(tokio::task::yield_now().then(|()| turn).map(drop).boxed());
        }
        if let Some(pause) = &mut self.pause {
            pause.await;
            self.pause = None;
        }
        if self.waiting.len() > WAITING_MAX / 2 {
            self.close_abandoned();
        }
        while self.waiting.len() < WAITING_MAX
            && let Some(permit) = self.clients.try_acquire()
            && let Some(Ok(connection)) = self.accept(permit).now_or_never()
        {
            self.waiting.push_back(connection);
        }
        let Some(newest) = self.waiting.pop_back() else {
            self.started = 0;
            let permit = self.clients.acquire().await;
            return self.accept(permit).await;
        };
        self.started += 1;
        Ok(newest)
    }

    // The pause is not `Sync`, so a shared reference would keep the future from being `Send`.
    #[allow(clippy::needless_pass_by_ref_mut)]
    async fn accept(&mut self, permit: OwnedSemaphorePermit) -> io::Result<Connection> {
        let (stream, client) = self.listener.accept().await?;
        if self.clients.is_limited() {
            lifecycle::leave_descriptors(&stream, RESERVED_FDS)?;
        }
        Ok(Connection {
            stream,
            client,
            permit,
        })
    }

    /// Closes the oldest connections, as far as their clients have given up.
    fn close_abandoned(&mut self) {
        let is_abandoned = |Connection { stream, .. }: &Connection| {
            let ready = stream.ready(tokio::io::Interest::READABLE).now_or_never();
            ready.is_some_and(|ready| ready.is_ok_and(|ready| ready.is_read_closed()))
        };
        while self.waiting.front().is_some_and(is_abandoned) {
            self.waiting.pop_front();
        }
    }

    /// Stops listening, and returns the connections that were already established.
    pub(crate) fn close(mut self) -> impl Iterator<Item = Connection> {
        if let Ok(listener) = self.listener.into_std() {
            while let Some(permit) = self.clients.try_acquire()
                && let Ok((stream, client)) = listener.accept()
            {
                let stream = stream.set_nonblocking(true).map(|()| stream);
                let Ok(stream) = stream.and_then(TcpStream::from_std) else {
                    break;
                };
                self.waiting.push_back(Connection {
                    stream,
                    client,
                    permit,
                });
            }
        }
        self.waiting.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    async fn burst(count: u32) -> (AcceptQueue, Vec<std::net::TcpStream>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut queue = AcceptQueue::new(listener, Arc::default(), false);
        let connect = |_| std::net::TcpStream::connect(address).unwrap();
        let clients = (0..=count).map(connect).collect();
        // The runtime has to notice that the listener is ready.
        queue.next().await.unwrap();
        (queue, clients)
    }

    #[tokio::test]
    async fn a_burst_is_served_newest_first_and_lets_other_tasks_run() {
        let (mut queue, clients) = burst(3 * STARTS_PER_YIELD).await;
        let has_run = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_run);
        tokio::spawn(async move { flag.store(true, Ordering::Relaxed) });
        for client in clients.iter().rev().take(STARTS_PER_YIELD as usize + 1) {
            assert_eq!(
                queue.next().await.unwrap().client,
                client.local_addr().unwrap()
            );
        }
        assert!(has_run.load(Ordering::Relaxed));
    }

    #[tokio::test]
    async fn closing_returns_every_established_connection() {
        let (mut queue, _clients) = burst(5).await;
        queue.next().await.unwrap();
        assert_eq!(queue.close().count(), 4);
    }
}
