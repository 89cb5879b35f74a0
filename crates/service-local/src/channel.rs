//! Sends and receives the messages of a session.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// A longer message ends the session.
const MAX_MESSAGE_BYTES: usize = 64 * 1024;
/// The session ends if more than this waits for a peer that has stopped reading.
const MAX_UNSENT_BYTES: usize = 256 * 1024;
const READ_BYTES: usize = 512;

/// One end of a session. Sending never waits, so two peers that both send cannot deadlock.
#[derive(Debug)]
pub struct Channel {
    stream: UnixStream,
    received: Vec<u8>,
    unsent: Vec<u8>,
}

impl Channel {
    /// Wraps a connected socket.
    pub fn new(stream: UnixStream) -> Self {
        Self {
            stream,
            received: Vec::new(),
            unsent: Vec::new(),
        }
    }

    /// Queues a message, which [`Self::receive`] or [`Self::close`] writes.
    pub fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        if self.unsent.len() > MAX_UNSENT_BYTES {
            return Err(io::Error::other("the peer has stopped reading"));
        }
        self.unsent.extend(serde_json::to_vec(message)?);
        self.unsent.push(b'\n');
        Ok(())
    }

    /// Waits for the next message while writing the queued ones. It is cancel safe.
    pub async fn receive<M: DeserializeOwned>(&mut self) -> io::Result<M> {
        let (mut reader, mut writer) = self.stream.split();
        loop {
            if let Some(message) = take_message(&mut self.received)? {
                return Ok(message);
            }
            self.received.reserve(READ_BYTES);
            tokio::select! {
                biased;
                written = writer.write(&self.unsent), if !self.unsent.is_empty() => {
                    // After a write error, the peer's last message may still be there to read.
                    self.unsent.drain(..written.unwrap_or(self.unsent.len()));
                }
                read = reader.read_buf(&mut self.received) => {
                    if read? == 0 {
                        let closed = "the connection was closed";
                        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, closed));
                    }
                }
            }
        }
    }

    /// Writes as much of the queued messages as the socket takes without waiting, and closes it.
    pub fn close(self) {
        let flags = nix::libc::MSG_DONTWAIT | nix::libc::MSG_NOSIGNAL;
        // The peer sees the end of the session even if this fails.
        let _ = socket2::SockRef::from(&self.stream).send_with_flags(&self.unsent, flags);
    }
}

/// Removes the first message from `buffer`, if it is complete.
pub(crate) fn take_message<M: DeserializeOwned>(buffer: &mut Vec<u8>) -> io::Result<Option<M>> {
    let end = buffer.iter().position(|byte| *byte == b'\n');
    if end.unwrap_or(buffer.len()) > MAX_MESSAGE_BYTES {
        let problem = format!("a message is longer than {MAX_MESSAGE_BYTES} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
    }
    let Some(end) = end else {
        return Ok(None);
    };
    let message = serde_json::from_slice(buffer.drain(..=end).as_slice());
    message
        .map(Some)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pair() -> (Channel, Channel) {
        let (a, b) = UnixStream::pair().unwrap();
        (Channel::new(a), Channel::new(b))
    }

    proptest! {
        #[test]
        fn messages_survive_any_fragmentation(sent: Vec<String>, size in 1..40_usize) {
            let line = |text| serde_json::to_string(text).unwrap() + "\n";
            let bytes: String = sent.iter().map(line).collect();
            let (mut buffer, mut received) = (Vec::new(), Vec::<String>::new());
            for chunk in bytes.as_bytes().chunks(size) {
                buffer.extend(chunk);
                received.extend(std::iter::from_fn(|| take_message(&mut buffer).unwrap()));
            }
            prop_assert_eq!(received, sent);
        }
    }

    #[tokio::test]
    async fn the_last_message_arrives_although_writing_fails() {
        let (mut a, mut b) = pair();
        a.send(&1).unwrap();
        a.close();
        b.send(&2).unwrap();
        assert_eq!(b.receive::<u8>().await.unwrap(), 1);
        assert!(b.receive::<u8>().await.is_err());
    }

    #[tokio::test]
    async fn both_buffers_are_limited() {
        let (mut a, mut b) = pair();
        let long = "a".repeat(MAX_UNSENT_BYTES);
        a.send(&long).unwrap();
        assert!(a.send(&1).is_err());
        let error = tokio::select! {
            received = b.receive::<String>() => received.unwrap_err(),
            received = a.receive::<String>() => panic!("{received:?}"),
        };
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
