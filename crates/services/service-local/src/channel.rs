//! Sends and receives the messages of a session, and their descriptors.
//!
//! Descriptors are sent with their message and no other. The kernel ends a read there, so they
//! belong to the message that has the last byte of the read.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::discard::discard;
use crate::protocol::MAX_DESCRIPTORS;

/// A longer message ends the session.
const MAX_MESSAGE_BYTES: usize = 256 * 1024;
/// The same limit for the node's messages, which carry 1 MiB of settings in base64, and their names.
const MAX_NODE_MESSAGE_BYTES: usize = 4 * 1024 * 1024;
/// From here on, messages that may be lost are dropped.
const CONGESTED_BYTES: usize = 128 * 1024;
/// The session ends if more than this waits for a peer that has stopped reading.
const MAX_UNSENT_BYTES: usize = 2 * MAX_NODE_MESSAGE_BYTES;
/// The same limit for descriptors.
const MAX_UNSENT_DESCRIPTORS: usize = 8 * MAX_DESCRIPTORS;
const READ_BYTES: usize = 4096;
/// For the kernel's `SCM_MAX_FD`. It would close descriptors that do not fit on the reading thread.
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(253));

/// One end of a session. Sending never waits, so two peers that both send cannot deadlock.
#[derive(Debug)]
pub struct Channel {
    stream: UnixStream,
    max_received_bytes: usize,
    received: Buffer,
    /// So many of the received bytes are known to have no line end.
    searched: usize,
    unsent: Buffer,
    /// Those of the message that was received last.
    descriptors: Vec<OwnedFd>,
}

/// One direction of the stream.
#[derive(Debug, Default)]
struct Buffer {
    bytes: Vec<u8>,
    /// Each with the index of a byte of its message.
    descriptors: VecDeque<(usize, OwnedFd)>,
}

impl Channel {
    /// Wraps a connected socket.
    pub fn new(stream: UnixStream) -> Self {
        Self {
            stream,
            max_received_bytes: MAX_MESSAGE_BYTES,
            received: Buffer::default(),
            searched: 0,
            unsent: Buffer::default(),
            descriptors: Vec::new(),
        }
    }

    /// The holder's end, which accepts longer messages.
    pub fn to_node(stream: UnixStream) -> Self {
        let mut channel = Self::new(stream);
        channel.max_received_bytes = MAX_NODE_MESSAGE_BYTES;
        channel
    }

    /// Queues a message, which [`Self::receive`] or [`Self::close`] writes.
    pub fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.send_with(message, Vec::new())
    }

    /// Queues a message with at most [`MAX_DESCRIPTORS`] descriptors.
    pub fn send_with(
        &mut self,
        message: &impl Serialize,
        descriptors: Vec<OwnedFd>,
    ) -> io::Result<()> {
        let unsent = &mut self.unsent;
        let start = unsent.bytes.len();
        if start > MAX_UNSENT_BYTES || unsent.descriptors.len() > MAX_UNSENT_DESCRIPTORS {
            return Err(io::Error::other("the peer has stopped reading"));
        }
        if descriptors.len() > MAX_DESCRIPTORS {
            return Err(too_many_descriptors());
        }
        unsent.bytes.extend(serde_json::to_vec(message)?);
        unsent.bytes.push(b'\n');
        unsent
            .descriptors
            .extend(descriptors.into_iter().map(|it| (start, it)));
        Ok(())
    }

    /// Whether so much is queued that a message that may be lost should be dropped.
    pub fn is_congested(&self) -> bool {
        self.unsent.bytes.len() > CONGESTED_BYTES
    }

    /// Waits for the next message while writing the queued ones. It is cancel safe.
    pub async fn receive<M: DeserializeOwned>(&mut self) -> io::Result<M> {
        let Self {
            stream,
            max_received_bytes: limit,
            received,
            searched,
            unsent,
            descriptors,
        } = self;
        discard(std::mem::take(descriptors));
        loop {
            let length = received.bytes.len();
            let new = &received.bytes[std::mem::take(searched)..];
            if (length > *limit || new.contains(&b'\n'))
                && let Some(message) = take_message(&mut received.bytes, *limit)?
            {
                *descriptors = received.advance(length - received.bytes.len());
                if descriptors.len() > MAX_DESCRIPTORS {
                    return Err(too_many_descriptors());
                }
                return Ok(message);
            }
            *searched = length;
            if received.descriptors.len() > MAX_DESCRIPTORS {
                return Err(too_many_descriptors());
            }
            let has_unsent = !unsent.bytes.is_empty();
            tokio::select! {
                biased;
                done = stream.async_io(Interest::WRITABLE, || unsent.write(stream)), if has_unsent => done?,
                done = stream.async_io(Interest::READABLE, || received.read(stream)) => done?,
            }
        }
    }

    /// The descriptors of the message that [`Self::receive`] returned last. There are none if this
    /// process could not take them all.
    pub fn descriptors(&self) -> &[OwnedFd] {
        &self.descriptors
    }

    /// Takes the [`Self::descriptors`]. Otherwise they are closed, without blocking this thread.
    pub fn take_descriptors(&mut self) -> Vec<OwnedFd> {
        std::mem::take(&mut self.descriptors)
    }

    /// Writes as much of the queued messages as the socket takes without waiting, and closes it.
    pub fn close(mut self) {
        // The peer sees the end of the session even if this fails.
        while !self.unsent.bytes.is_empty() && self.unsent.write(&self.stream).is_ok() {}
    }
}

impl Drop for Channel {
    /// Empties the socket, since closing it would also close the descriptors in its queue.
    fn drop(&mut self) {
        let _ = rustix::net::shutdown(&self.stream, rustix::net::Shutdown::Read);
        discard(self.take_descriptors());
        loop {
            discard(self.received.descriptors.drain(..).map(|it| it.1));
            self.received.bytes.clear();
            if self.received.read(&self.stream).is_err() {
                return;
            }
        }
    }
}

impl Buffer {
    /// Removes the descriptors of the `length` bytes that have left the buffer.
    fn advance(&mut self, length: usize) -> Vec<OwnedFd> {
        if self.bytes.is_empty() {
            self.bytes.shrink_to(2 * READ_BYTES);
        }
        let count = self
            .descriptors
            .partition_point(|(index, _)| *index < length);
        let removed = self.descriptors.drain(..count).map(|it| it.1).collect();
        for (index, _) in &mut self.descriptors {
            *index -= length;
        }
        removed
    }

    fn write(&mut self, stream: &UnixStream) -> io::Result<()> {
        let due = self.descriptors.iter().take_while(|(index, _)| *index == 0);
        let due: Vec<_> = due.map(|it| it.1.as_fd()).collect();
        let end = match self.descriptors.front() {
            // The whole line: after a short read, release 0.2 waits for further data.
            Some((0, _)) => (self.bytes.iter().position(|it| *it == b'\n')).map_or(1, |it| it + 1),
            Some((start, _)) => *start,
            None => self.bytes.len(),
        };
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !due.is_empty() && !control.push(SendAncillaryMessage::ScmRights(&due)) {
            return Err(too_many_descriptors());
        }
        let bytes = [IoSlice::new(&self.bytes[..end])];
        let written = match sendmsg(stream, &bytes, &mut control, SendFlags::NOSIGNAL) {
            // The peer's last message may still be there to read.
            Err(Errno::PIPE | Errno::CONNRESET) => self.bytes.len(),
            result => result?,
        };
        self.bytes.drain(..written);
        self.advance(written);
        Ok(())
    }

    fn read(&mut self, stream: &UnixStream) -> io::Result<()> {
        let mut bytes = [0; READ_BYTES];
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let slices = &mut [IoSliceMut::new(&mut bytes)];
        let read = recvmsg(stream, slices, &mut control, RecvFlags::CMSG_CLOEXEC)?;
        if read.bytes == 0 {
            let closed = "the connection was closed";
            return Err(io::Error::new(ErrorKind::UnexpectedEof, closed));
        }
        self.bytes.extend_from_slice(&bytes[..read.bytes]);
        let last = self.bytes.len() - 1;
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                match read.flags.contains(ReturnFlags::CTRUNC) {
                    true => discard(descriptors),
                    false => self.descriptors.extend(descriptors.map(|it| (last, it))),
                }
            }
        }
        Ok(())
    }
}

fn too_many_descriptors() -> io::Error {
    let problem = format!("a message has more than {MAX_DESCRIPTORS} descriptors");
    io::Error::new(ErrorKind::InvalidData, problem)
}

/// Removes the first message from `buffer`, if it is complete.
pub(crate) fn take_message<M: DeserializeOwned>(
    buffer: &mut Vec<u8>,
    limit: usize,
) -> io::Result<Option<M>> {
    let end = buffer.iter().position(|byte| *byte == b'\n');
    if end.unwrap_or(buffer.len()) > limit {
        let problem = format!("a message is longer than {limit} bytes");
        return Err(io::Error::new(ErrorKind::InvalidData, problem));
    }
    let Some(end) = end else {
        return Ok(None);
    };
    let message = serde_json::from_slice(buffer.drain(..=end).as_slice());
    message
        .map(Some)
        .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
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
                received.extend(std::iter::from_fn(|| take_message(&mut buffer, MAX_MESSAGE_BYTES).unwrap()));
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

    fn sockets(count: usize) -> Vec<OwnedFd> {
        let socket = |_| std::os::unix::net::UnixDatagram::unbound().unwrap().into();
        (0..count).map(socket).collect()
    }

    fn inodes(sockets: &[OwnedFd]) -> Vec<u64> {
        sockets
            .iter()
            .map(|it| rustix::fs::fstat(it).unwrap().st_ino)
            .collect()
    }

    #[tokio::test]
    async fn descriptors_arrive_with_their_own_message() {
        let (mut a, mut b) = pair();
        let counts = [0, 1, MAX_DESCRIPTORS, MAX_DESCRIPTORS, 0, 0, 2];
        for padding in [0, READ_BYTES] {
            for sent in counts.map(sockets) {
                a.send_with(&(inodes(&sent), " ".repeat(padding)), sent)
                    .unwrap();
            }
        }
        a.close();
        for _ in 0..2 * counts.len() {
            let (expected, _): (Vec<u64>, String) = b.receive().await.unwrap();
            assert_eq!(inodes(&b.take_descriptors()), expected);
        }
    }

    #[tokio::test]
    async fn an_unfinished_message_cannot_collect_descriptors() {
        let (mut a, mut b) = pair();
        assert!(a.send_with(&1, sockets(MAX_DESCRIPTORS + 1)).is_err());
        a.unsent = Buffer {
            bytes: vec![b' '; 100],
            descriptors: (0..).zip(sockets(MAX_DESCRIPTORS + 1)).collect(),
        };
        a.close();
        assert_eq!(
            b.receive::<u8>().await.unwrap_err().kind(),
            ErrorKind::InvalidData
        );
    }

    #[tokio::test]
    async fn descriptors_that_are_not_taken_do_not_linger() {
        use rustix::net::sockopt::{set_socket_linger, socket_linger};

        let ((mut a, mut b), sent) = (pair(), sockets(3));
        for socket in &sent {
            set_socket_linger(socket, Some(std::time::Duration::from_secs(9))).unwrap();
            let copy = vec![socket.try_clone().unwrap()];
            a.send_with(&" ".repeat(3 * READ_BYTES / 2), copy).unwrap();
        }
        a.close();
        b.receive::<String>().await.unwrap();
        drop(b);
        assert!(sent.iter().all(|it| socket_linger(it) == Ok(None)));
    }

    #[tokio::test]
    async fn a_holder_receives_the_largest_settings() {
        use crate::protocol::{NodeMessage, SettingBytes, Settings};

        let (node, holder) = UnixStream::pair().unwrap();
        let (mut node, mut holder) = (Channel::new(node), Channel::to_node(holder));
        let settings = NodeMessage::Settings(Settings {
            files: [("a".to_owned(), SettingBytes(vec![255; 1 << 20]))].into(),
            ..Settings::default()
        });
        assert!(!format!("{settings:?}").contains("255"));
        node.send(&settings).unwrap();
        node.send(&NodeMessage::Drained).unwrap();
        tokio::spawn(async move { node.receive::<u8>().await });
        for expected in [settings, NodeMessage::Drained] {
            assert_eq!(holder.receive::<NodeMessage>().await.unwrap(), expected);
        }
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
        assert_eq!(error.kind(), ErrorKind::InvalidData);
    }
}
