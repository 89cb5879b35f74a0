//! The upstream of a proxy that is measured, within the process that loads it.
//!
//! Owns its listener and its connections. Two processes would share a core, and whom the kernel lets wait for how long
//! would be measured with the proxy. Answers every request with 48 bytes, and takes none with a body.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::epoll;

/// As an nginx would answer.
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nserver: origin\r\ncontent-type: text/plain\r\n\
    content-length: 48\r\n\r\nskein bench: forty-eight bytes make this answer.";
/// What ends a request.
const HEAD_END: &[u8] = b"\r\n\r\n";

pub(crate) struct Origin {
    listener: TcpListener,
    /// With what was read of the next request. By the number of the event, less that of the listener and one.
    connections: Vec<Option<(TcpStream, Vec<u8>)>>,
    first: u64,
}

impl Origin {
    /// One at this address, whose events have the numbers from `first` on.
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

    /// Does what an event of this number asks for; false if it is none of its own.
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

/// Answers what arrived; false if the connection ended.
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
