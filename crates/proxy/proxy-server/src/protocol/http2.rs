//! HTTP/2 for downstream and upstream connections: connects the `http2-proto` crate, which
//! implements the protocol, to sockets and to the version-independent I/O traits.
//! The readers and writers also serve clients' HTTP/3 streams.

mod any_stream;
mod body_reader;
mod body_writer;
pub(crate) mod head;
pub(crate) mod keepalive;
mod opener;
pub(crate) mod preface;
mod response_reader;
mod response_writer;
pub(crate) mod settings;
mod transport;
pub(crate) mod tunnel;

pub(crate) use any_stream::AnyStream;
pub(crate) use body_reader::Http2BodyReader;
pub(crate) use body_writer::Http2BodyWriter;
pub(crate) use opener::{ResponseLimits, StreamOpener};
pub(crate) use response_reader::Http2ResponseReader;
pub(crate) use response_writer::Http2ResponseWriter;
pub(crate) use transport::{Transport, WINDOW_BUDGET};
