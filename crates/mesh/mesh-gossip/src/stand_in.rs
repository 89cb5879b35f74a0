//! Responds to pings for simulated agents, which run no gossip of their own.

use std::io;

use tokio::net::UdpSocket;

use crate::crypto::datagram::{self, BootId, DATAGRAM_MAX, Datagram, Nonce};
use crate::crypto::keys::KeyRing;
use crate::transport::fragment::{FRAGMENT_HEADER, split};
use crate::transport::ping::PingMessage;

/// Sends a pong for every ping on `socket`, whichever incarnation it names. Returns only on an error.
pub async fn respond_to_pings(socket: UdpSocket, keys: KeyRing) -> io::Result<()> {
    let (mut inbound, mut outbound) = (vec![0; DATAGRAM_MAX], Vec::new());
    let boot = BootId(rand::random());
    for counter in 1.. {
        let (length, from) = socket.recv_from(&mut inbound).await?;
        let Some(PingMessage::Ping(id)) = open(&keys, &mut inbound[..length]) else {
            continue;
        };
        for (header, pong) in split(0, &PingMessage::Pong(id).encode()) {
            let nonce = Nonce { boot, counter };
            datagram::seal(keys.primary(), nonce, &[&header, pong], &mut outbound);
        }
        socket.send_to(&outbound, from).await?;
    }
    Ok(())
}

fn open(keys: &KeyRing, received: &mut [u8]) -> Option<PingMessage> {
    let Datagram::Sealed { key, nonce } = datagram::parse_header(received)? else {
        return None;
    };
    let fragment = datagram::open(keys, key, nonce, received).ok()?;
    PingMessage::decode(fragment.get(FRAGMENT_HEADER..)?)
}
