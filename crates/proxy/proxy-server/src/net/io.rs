//! Buffered reading and writing on a plaintext or TLS connection.
//!
//! It has no timeouts; callers use `net::timer`.

mod batch;
mod reader;
mod socket;
mod splice;
mod stream;
#[cfg(test)]
mod tests;
mod tls;
mod unix;
mod unsent;
mod writer;

use std::rc::Rc;

use self::batch::Member;
use self::socket::Socket;

pub(crate) use self::tls::{Alpn, HandshakeError};
pub(crate) use batch::run_batches;
pub(crate) use reader::Reader;
pub(crate) use socket::ReadSize;
pub(crate) use splice::CopyError;
pub(crate) use stream::Stream;
pub(crate) use unix::connect_unix;
pub(crate) use writer::Writer;

impl Stream {
    /// Splits the connection into buffered halves.
    pub(crate) fn split(self) -> (Reader, Writer) {
        let socket = Member::new(Socket::new(self.transport));
        let writer = Writer {
            socket: socket.clone(),
            pending: Vec::new(),
            body_bytes: 0,
            shuts_down_on_drop: !socket.is_tls(),
        };
        (
            Reader {
                socket,
                buffer: self.read_ahead,
            },
            writer,
        )
    }
}

/// Joins the halves of a connection. Pending bytes must have been flushed.
pub(crate) fn reunite(mut reader: Reader, mut writer: Writer) -> Stream {
    debug_assert!(
        writer.pending.is_empty() && writer.is_settled(),
        "pending bytes would be lost"
    );
    writer.shuts_down_on_drop = false;
    drop(writer);
    // After an error or the end of the stream, the next read ends too.
    if let Some(Ok(bytes)) = reader.socket.inbox.take() {
        reader.append(bytes);
    }
    reader.shrink();
    let member = Rc::into_inner(reader.socket).expect("the halves belong to one connection");
    Stream {
        transport: member.socket.transport.into_inner(),
        read_ahead: reader.buffer,
    }
}

/// Closes a connection with a TCP reset, so that the peer does not take a truncated message for a
/// complete one.
pub(crate) fn reset(reader: Reader, mut writer: Writer) {
    writer.abort();
    drop(reader);
}
