//! One worker's socket, and the task that sorts its datagrams by connection.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use h3::error::Code;
use http2_proto::Wakeup;
use quinn_proto::{
    ConnectionEvent, ConnectionHandle, DatagramEvent, EcnCodepoint, ServerConfig, Transmit,
};
use tokio::task::{JoinHandle, spawn_local};

use crate::crypto::INITIAL;
use crate::socket::{BATCH, Datagram, Socket};
use crate::state::State;
use crate::steering::Shard;

/// The clients that may wait to be accepted. The packets of further ones are dropped.
const INITIALS_MAX: usize = 1024;
/// What each of them may send in the meantime.
const INITIAL_BYTES_MAX: u64 = 8 << 10;
/// The datagrams that may wait for the task of their connection.
const RECEIVED_MAX: usize = 2048;

/// A QUIC server on one socket. Dropping it closes its connections and the socket.
#[derive(Debug)]
pub struct Endpoint {
    pub(crate) shared: Rc<RefCell<Shared>>,
    task: JoinHandle<()>,
}

/// A client's first packet. It must be accepted, refused or answered with a Retry.
#[derive(Debug)]
pub struct Initial(pub(crate) Box<quinn_proto::Incoming>);

/// What an endpoint shares with its task and its connections.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) socket: Rc<Socket>,
    pub(crate) quic: quinn_proto::Endpoint,
    pub(crate) server_config: Arc<ServerConfig>,
    pub(crate) connections: BTreeMap<ConnectionHandle, Inbox>,
    /// The datagrams that are being sent. Empty between sends.
    pub(crate) buffer: Vec<u8>,
    initials: VecDeque<Initial>,
    on_initial: Wakeup,
    is_refusing: bool,
}

/// The datagrams of a connection. Its own task processes them, so a panic ends no other.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) state: Rc<RefCell<State>>,
    pub(crate) received: Vec<ConnectionEvent>,
    pub(crate) wakeup: Wakeup,
}

impl Initial {
    /// The client's address. It may be forged until it is validated, or the handshake completes.
    pub fn peer(&self) -> SocketAddr {
        self.0.remote_address()
    }

    /// Whether the client has responded to a Retry.
    pub fn is_validated(&self) -> bool {
        self.0.remote_address_validated()
    }

    /// The address that the client sends to.
    pub fn local_ip(&self) -> Option<IpAddr> {
        self.0.local_ip()
    }
}

impl Endpoint {
    /// Starts receiving, in a task on this thread.
    pub fn start(socket: UdpSocket, shard: Shard) -> io::Result<Self> {
        let socket = Rc::new(Socket::new(socket)?);
        let mut server_config = ServerConfig::with_crypto(INITIAL.clone());
        server_config
            .max_incoming(INITIALS_MAX)
            .incoming_buffer_size(INITIAL_BYTES_MAX);
        let server_config = Arc::new(server_config);
        let quic = quinn_proto::Endpoint::new(
            Arc::new(shard.endpoint_config()),
            Some(server_config.clone()),
            socket.can_discover_mtu(),
            None,
        );
        let shared = Rc::new(RefCell::new(Shared {
            socket,
            quic,
            server_config,
            connections: BTreeMap::new(),
            buffer: Vec::new(),
            initials: VecDeque::new(),
            on_initial: Wakeup::default(),
            is_refusing: false,
        }));
        let task = spawn_local(receive(Rc::downgrade(&shared), shard));
        Ok(Self { shared, task })
    }

    /// Waits for a new client. Only one task may wait at a time.
    pub async fn next_initial(&self) -> Initial {
        poll_fn(|cx| {
            let mut shared = self.shared.borrow_mut();
            let initial = shared.initials.pop_front();
            initial.map_or_else(|| shared.on_initial.wait(cx), Poll::Ready)
        })
        .await
    }

    /// Asks the client to prove its address, and keeps no state for it (RFC 9000, 8.1.2).
    pub fn retry(&self, initial: Initial) {
        let shared = &mut *self.shared.borrow_mut();
        match shared.quic.retry(*initial.0, &mut shared.buffer) {
            Ok(transmit) => shared.respond(&transmit),
            Err(error) => shared.refuse(error.into_incoming()),
        }
    }

    /// Responds with CONNECTION_REFUSED.
    pub fn refuse(&self, initial: Initial) {
        self.shared.borrow_mut().refuse(*initial.0);
    }

    /// Refuses all new clients from now on.
    pub fn stop_accepting(&self) {
        let mut shared = self.shared.borrow_mut();
        shared.is_refusing = true;
        while let Some(initial) = shared.initials.pop_front() {
            shared.refuse(*initial.0);
        }
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.task.abort();
        let mut shared = self.shared.borrow_mut();
        // These clients send again, and may reach the next process.
        while let Some(initial) = shared.initials.pop_front() {
            shared.quic.ignore(*initial.0);
        }
        while let Some((_, mut inbox)) = shared.connections.pop_first() {
            shared.close(&mut inbox.state.borrow_mut());
            inbox.wakeup.wake();
        }
    }
}

impl Shared {
    /// Sends the buffer, or drops it if the socket is full.
    pub(crate) fn respond(&mut self, transmit: &Transmit) {
        self.socket.send(transmit, &self.buffer);
        self.buffer.clear();
    }

    /// Closes a connection that will not be polled again.
    pub(crate) fn close(&mut self, state: &mut State) {
        state.close(Code::H3_NO_ERROR, "");
        if let Some(transmit) = state
            .quic
            .poll_transmit(Instant::now(), 1, &mut self.buffer)
        {
            self.respond(&transmit);
        }
    }

    fn refuse(&mut self, incoming: quinn_proto::Incoming) {
        let transmit = self.quic.refuse(incoming, &mut self.buffer);
        self.respond(&transmit);
    }

    fn dispatch(&mut self, Datagram { meta, bytes }: Datagram, now: Instant) {
        let ecn = meta.ecn.and_then(|it| EcnCodepoint::from_bits(it as u8));
        match self
            .quic
            .handle(now, meta.addr, meta.dst_ip, ecn, bytes, &mut self.buffer)
        {
            Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                let inbox = self.connections.get_mut(&handle);
                if let Some(inbox) = inbox.filter(|it| it.received.len() < RECEIVED_MAX) {
                    inbox.received.push(event);
                    inbox.wakeup.wake();
                }
            }
            Some(DatagramEvent::NewConnection(new)) if self.is_refusing => self.refuse(new),
            Some(DatagramEvent::NewConnection(new)) => {
                self.initials.push_back(Initial(Box::new(new)));
                self.on_initial.wake();
            }
            Some(DatagramEvent::Response(transmit)) => self.respond(&transmit),
            None => {}
        }
    }
}

/// The reference is weak, so that the address is free as soon as the endpoint is dropped.
async fn receive(shared: Weak<RefCell<Shared>>, mut shard: Shard) {
    let mut forwarded = Vec::new();
    poll_fn(|cx| {
        let Some(shared) = shared.upgrade() else {
            return Poll::Ready(());
        };
        let (mut shared, now) = (shared.borrow_mut(), Instant::now());
        Rc::clone(&shared.socket).receive(cx, |datagram| {
            if let Some(datagram) = shard.steering.route(datagram) {
                shared.dispatch(datagram, now);
            }
        });
        if shard
            .forwarded
            .poll_recv_many(cx, &mut forwarded, 4 * BATCH)
            .is_ready()
        {
            forwarded.drain(..).for_each(|it| shared.dispatch(it, now));
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    })
    .await;
}
