//! An upstream server inside the load generator's process.
//!
//! As a separate process it would share a core with the generator, and scheduling delays would be
//! attributed to the proxy. It responds to every request with 48 bytes and does not support request
//! bodies.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::epoll;

/// Modelled on an nginx response.
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nserver: origin\r\ncontent-type: text/plain\r\n\
    content-length: 48\r\n\r\nskein bench: forty-eight bytes make this answer.";
/// The end of a request head.
const HEAD_END: &[u8] = b"\r\n\r\n";

pub(crate) struct Origin {
    listener: TcpListener,
    /// Each connection with its partial request, indexed by event token minus `first + 1`.
    connections: Vec<Option<(TcpStream, Vec<u8>)>>,
    first: u64,
}

impl Origin {
    /// Listens on `address`, using epoll tokens from `first` upwards.
    pub(crate) fn listen(address: &str, poll: &OwnedFd, first: u64) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        register(poll, &listener, first)?;
        Ok(Self {
            listener,
            connections: Vec::new(),
            first,
        })
    }

    /// Handles an epoll event. Returns false if the token belongs to something else.
    pub(crate) fn handle(&mut self, event: u64, poll: &OwnedFd) -> anyhow::Result<bool> {
        let Some(number) = event.checked_sub(self.first) else {
            return Ok(false);
        };
        if number == 0 {
            while let Ok((stream, _)) = self.listener.accept() {
                stream.set_nodelay(true)?;
                stream.set_nonblocking(true)?;
                let event = self.first + 1 + self.connections.len() as u64;
                register(poll, &stream, event)?;
                self.connections.push(Some((stream, Vec::new())));
            }
            return Ok(true);
        }
        let connection = &mut self.connections[usize::try_from(number - 1)?];
        if let Some((stream, buffer)) = connection
            && !respond(stream, buffer)?
        {
            *connection = None;
        }
        Ok(true)
    }
}

fn register(poll: &OwnedFd, source: impl AsFd, event: u64) -> anyhow::Result<()> {
    let data = epoll::EventData::new_u64(event);
    Ok(epoll::add(poll, source, data, epoll::EventFlags::IN)?)
}

/// Responds to the requests that have arrived. Returns false if the connection is closed.
fn respond(stream: &mut TcpStream, buffer: &mut Vec<u8>) -> anyhow::Result<bool> {
    let mut chunk = [0; 4096];
    let count = match stream.read(&mut chunk) {
        Ok(count) => count,
        Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(true),
        Err(_) => 0,
    };
    buffer.extend_from_slice(&chunk[..count]);
    while let Some(end) = buffer
        .windows(HEAD_END.len())
        .position(|bytes| bytes == HEAD_END)
    {
        buffer.drain(..end + HEAD_END.len());
        stream.write_all(RESPONSE)?;
    }
    Ok(count > 0)
}
