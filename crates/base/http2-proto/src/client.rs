//! The handle that opens streams on a client connection.

use crate::error::StreamError;
use crate::hpack::FieldWriter;
use crate::message::RequestLine;
use crate::sharing::{OneThread, Sharing};
use crate::state::Phase;
use crate::stream::Stream;

/// Opens streams. After it is dropped, the connection closes when its last stream has ended.
#[derive(Debug)]
pub struct Client<S: Sharing = OneThread>(pub(crate) S);

impl<S: Sharing> Client<S> {
    /// Sends a request head, whose regular fields `write` adds. Fails with
    /// [`StreamError::NotProcessed`] if the connection is closing or has no capacity.
    pub fn send_request(
        &self,
        line: RequestLine<'_>,
        end_stream: bool,
        write: impl FnOnce(&mut FieldWriter<'_>),
    ) -> Result<Stream<S>, StreamError> {
        let key = self.0.state().send_request(line, end_stream, write)?;
        Ok(Stream::new(self.0.clone(), key))
    }

    /// False after a GOAWAY or a close, and when the connection should be replaced.
    pub fn is_usable(&self) -> bool {
        let state = self.0.state();
        state.phase == Phase::Open && !state.should_retire()
    }

    /// Whether the connection has ended with an error, which any of its requests may have caused.
    pub fn has_failed(&self) -> bool {
        self.0.state().has_failed
    }

    /// Sends a PING.
    pub fn ping(&self) {
        self.0.state().send_ping();
    }

    /// How many streams this side has reset.
    pub fn resets_sent(&self) -> u64 {
        self.0.state().output.resets
    }

    /// The size of the largest header list that the server accepts, if it has announced one.
    pub fn header_list_limit(&self) -> Option<usize> {
        self.0.state().peer.list_bytes_max
    }

    /// How many streams may have handles at once. `None` until the server's SETTINGS have arrived.
    pub fn stream_limit(&self) -> Option<usize> {
        self.0.state().stream_limit()
    }

    /// Whether the server's SETTINGS have enabled extended CONNECT (RFC 8441).
    pub fn supports_extended_connect(&self) -> bool {
        self.0.state().peer.supports_extended_connect
    }
}

impl<S: Sharing> Drop for Client<S> {
    fn drop(&mut self) {
        self.0.state().drain();
    }
}
