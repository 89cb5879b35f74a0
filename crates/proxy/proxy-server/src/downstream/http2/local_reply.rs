//! Writes local replies to HTTP/2 clients.

use http::Method;
use http_head::Token;
use tokio::time::Instant;

use crate::downstream::linger::LINGER;
use crate::http::reply::LocalReply;
use crate::net::timer::Timer;
use crate::protocol::grpc;
use crate::protocol::http2::Http2ResponseWriter;
use crate::protocol::io::BodySink as _;
use crate::protocol::message::RequestHead;

/// Sends `reply` as the response to `request`, which ends the stream.
pub(super) async fn send_local_reply(
    writer: &mut Http2ResponseWriter,
    timer: &mut Timer,
    request: &RequestHead,
    mut reply: Box<LocalReply>,
) {
    reply.set_framing();
    if reply.body.is_empty() && grpc::is_call(request) {
        // A trailers-only response has no length.
        reply.headers.remove(Token::ContentLength);
    }
    let end_stream = reply.body.is_empty() || request.method == Method::HEAD;
    let mut sink = writer.send_head(reply.status, end_stream, |out| {
        out.forward_all(&reply.headers)
    });
    if !end_stream {
        let deadline = Instant::now() + LINGER;
        let _ = timer
            .until(|| Some(deadline), sink.send(&reply.body, true))
            .await;
    }
}
