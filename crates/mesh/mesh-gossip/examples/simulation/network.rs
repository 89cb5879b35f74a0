//! The simulated network: every datagram is lost at random, or arrives after [`LATENCY`].

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mesh_gossip::DatagramSocket;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::ReadBuf;
use tokio::sync::mpsc;

const LATENCY: Duration = Duration::from_millis(1);

/// The IPv4 and UDP headers, which count towards the bandwidth.
const HEADER_BYTES: u64 = 28;

/// Roughly what the 1 MiB receive buffer of a real gossip socket holds.
const RECEIVE_QUEUE: usize = 900;

/// What all nodes have sent, including what was lost.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    pub(crate) datagrams: u64,
    pub(crate) bytes: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct Network(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    loss: f64,
    in_flight: Vec<Datagram>,
    receivers: HashMap<SocketAddr, mpsc::Sender<Datagram>>,
    traffic: Traffic,
}

#[derive(Debug)]
struct Datagram {
    from: SocketAddr,
    to: SocketAddr,
    bytes: Vec<u8>,
}

#[derive(Debug)]
pub(crate) struct Socket {
    address: SocketAddr,
    network: Network,
    received: Mutex<mpsc::Receiver<Datagram>>,
}

impl Network {
    /// Starts a network that loses each datagram with probability `loss`.
    pub(crate) fn start(loss: f64) -> Self {
        let state = State {
            loss,
            ..State::default()
        };
        let network = Self(Arc::new(Mutex::new(state)));
        tokio::spawn(network.clone().deliver());
        network
    }

    pub(crate) fn bind(&self, address: SocketAddr) -> Socket {
        let (sender, received) = mpsc::channel(RECEIVE_QUEUE);
        self.state().receivers.insert(address, sender);
        Socket {
            address,
            network: self.clone(),
            received: Mutex::new(received),
        }
    }

    pub(crate) fn traffic(&self) -> Traffic {
        self.state().traffic
    }

    async fn deliver(self) {
        loop {
            let arriving = std::mem::take(&mut self.state().in_flight);
            tokio::time::sleep(LATENCY).await;
            let state = self.state();
            for datagram in arriving {
                if let Some(receiver) = state.receivers.get(&datagram.to) {
                    // A full queue or a dead node loses it.
                    let _ = receiver.try_send(datagram);
                }
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl DatagramSocket for Socket {
    fn poll_send_to(
        &self,
        _: &mut Context<'_>,
        datagram: &[u8],
        to: SocketAddr,
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(self.try_send_to(datagram, to))
    }

    fn try_send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<usize> {
        let mut state = self.network.state();
        state.traffic.datagrams += 1;
        state.traffic.bytes += datagram.len() as u64 + HEADER_BYTES;
        if !rand::random_bool(state.loss) {
            let (from, bytes) = (self.address, datagram.to_vec());
            state.in_flight.push(Datagram { from, to, bytes });
        }
        Ok(datagram.len())
    }

    fn poll_recv_from(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<SocketAddr>> {
        let mut received = self.received.lock();
        let datagram = ready!(received.poll_recv(cx)).expect("the network keeps the sender");
        buffer.put_slice(&datagram.bytes);
        Poll::Ready(Ok(datagram.from))
    }
}
