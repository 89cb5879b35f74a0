//! HTTP/2 test clients and upstreams, built on `h2` or frame by frame.

use std::net::SocketAddr;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Request, Response, StatusCode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::harness::{Backend, TIMEOUT};

/// An HTTP/2 client connection.
pub(crate) struct Client {
    pub(crate) send: SendRequest<Bytes>,
    connection: JoinHandle<Result<(), h2::Error>>,
}

/// A complete response as the client received it.
#[derive(Debug)]
pub(crate) struct FullResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
    pub(crate) trailers: Option<HeaderMap>,
}

impl FullResponse {
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    /// A header's value, or an empty string if it is absent.
    pub(crate) fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name);
        value.map_or("", |value| value.to_str().unwrap())
    }
}

/// A request for this path on the host `a`.
pub(crate) fn request_to(method: &str, path: &str) -> http::request::Builder {
    let uri = format!("http://a{path}");
    Request::builder().method(method).uri(uri)
}

impl Client {
    pub(crate) async fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self::on(stream).await
    }

    /// A client on an open connection.
    pub(crate) async fn on<S>(stream: S) -> Self
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (send, connection) = h2::client::handshake(stream).await.unwrap();
        Self {
            send,
            connection: tokio::spawn(connection),
        }
    }

    /// Starts a request. With `end_stream` it has no body.
    pub(crate) async fn start(
        &self,
        request: http::request::Builder,
        end_stream: bool,
    ) -> (ResponseFuture, SendStream<Bytes>) {
        let mut send = self.send.clone().ready().await.unwrap();
        send.send_request(request.body(()).unwrap(), end_stream)
            .unwrap()
    }

    /// Sends a GET and returns the response.
    pub(crate) async fn get(&self, path: &str) -> FullResponse {
        let (response, _) = self.start(request_to("GET", path), true).await;
        read_response(response).await.unwrap()
    }

    /// Sends a request with a body and optional trailers, and returns the response.
    pub(crate) async fn post(
        &self,
        request: http::request::Builder,
        body: &[u8],
        trailers: Option<HeaderMap>,
    ) -> Result<FullResponse, h2::Error> {
        let (response, stream) = self.start(request, false).await;
        let sending = send_all(stream, Bytes::copy_from_slice(body), trailers);
        let (reply, ()) = tokio::join!(read_response(response), sending);
        reply
    }

    /// Waits for the connection to end, and returns its result.
    pub(crate) async fn end(self) -> Result<(), h2::Error> {
        drop(self.send);
        let end = timeout(TIMEOUT, self.connection).await;
        end.expect("the end of the stream in time").unwrap()
    }
}

/// Sends a whole body under flow control. Stops if the stream is reset.
pub(crate) async fn send_all(
    mut stream: SendStream<Bytes>,
    mut body: Bytes,
    trailers: Option<HeaderMap>,
) {
    while !body.is_empty() {
        stream.reserve_capacity(body.len());
        let capacity = std::future::poll_fn(|cx| stream.poll_capacity(cx)).await;
        let Some(Ok(capacity)) = capacity else { return };
        let piece = body.split_to(capacity.min(body.len()));
        if stream.send_data(piece, false).is_err() {
            return;
        }
    }
    let _ = match trailers {
        Some(trailers) => stream.send_trailers(trailers),
        None => stream.send_data(Bytes::new(), true),
    };
}

/// Reads a whole body and its trailers.
pub(crate) async fn read_all(
    stream: &mut RecvStream,
) -> Result<(Vec<u8>, Option<HeaderMap>), h2::Error> {
    let mut body = Vec::new();
    while let Some(data) = stream.data().await {
        let data = data?;
        body.extend_from_slice(&data);
        let _ = stream.flow_control().release_capacity(data.len());
    }
    Ok((body, stream.trailers().await?))
}

/// Reads a whole response.
pub(crate) async fn read_response(response: ResponseFuture) -> Result<FullResponse, h2::Error> {
    let whole = async {
        let (parts, mut stream) = response.await?.into_parts();
        let (body, trailers) = read_all(&mut stream).await?;
        Ok(FullResponse {
            status: parts.status,
            headers: parts.headers,
            body,
            trailers,
        })
    };
    timeout(TIMEOUT, whole).await.expect("a response in time")
}

/// An incoming request, and the handle for its response.
pub(crate) type Call = (Request<RecvStream>, h2::server::SendResponse<Bytes>);

/// An upstream that runs `serve` with each request and the number of its connection.
pub(crate) async fn upstream<F, W>(builder: h2::server::Builder, serve: F) -> Backend
where
    F: Fn(Call, usize) -> W + Send + Sync + Clone + 'static,
    W: Future<Output = ()> + Send + 'static,
{
    Backend::raw(move |stream, number| {
        let (builder, serve) = (builder.clone(), serve.clone());
        async move {
            stream.set_nodelay(true).unwrap();
            let Ok(mut connection) = builder.handshake(stream).await else {
                return;
            };
            while let Some(Ok(call)) = connection.accept().await {
                tokio::spawn(serve(call, number));
            }
        }
    })
    .await
}

/// Echoes a request's body and trailers.
pub(crate) async fn echo(call: Call, _: usize) {
    let (request, mut respond) = call;
    let mut body = request.into_body();
    let Ok((data, trailers)) = read_all(&mut body).await else {
        return;
    };
    let Ok(stream) = respond.send_response(Response::new(()), false) else {
        return;
    };
    send_all(stream, data.into(), trailers).await;
}

/// Responds with this body.
pub(crate) fn send_text(mut respond: h2::server::SendResponse<Bytes>, text: impl Into<Bytes>) {
    if let Ok(mut stream) = respond.send_response(Response::new(()), false) {
        let _ = stream.send_data(text.into(), true);
    }
}

/// Fields as a map.
pub(crate) fn fields(fields: &[(&'static str, &str)]) -> HeaderMap {
    let fields = fields.iter().map(|(name, value)| {
        let name = http::HeaderName::from_static(name);
        (name, value.parse().unwrap())
    });
    fields.collect()
}

/// Frame types (RFC 9113, 6).
pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;
/// Frame flags.
pub(crate) const END_STREAM: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;
pub(crate) const ACK: u8 = 1;

/// A frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    pub(crate) payload: Vec<u8>,
}

impl Frame {
    pub(crate) fn new(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Self {
        Self {
            kind,
            flags,
            stream,
            payload: payload.to_vec(),
        }
    }

    /// The error code of a RST_STREAM or GOAWAY.
    pub(crate) fn code(&self) -> Reason {
        let at = if self.kind == GOAWAY { 4 } else { 0 };
        let code = self.payload[at..at + 4].try_into().unwrap();
        Reason::from(u32::from_be_bytes(code))
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        let length = u32::try_from(self.payload.len()).unwrap().to_be_bytes();
        let mut bytes = length[1..].to_vec();
        bytes.extend([self.kind, self.flags]);
        bytes.extend(self.stream.to_be_bytes());
        bytes.extend(&self.payload);
        bytes
    }
}

/// Encodes fields as never-indexed literals (RFC 7541, 6.2.3).
pub(crate) fn block(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let text = |bytes: &mut Vec<u8>, text: &str| {
        // Lengths from 127 take more bytes, with seven bits each, least significant first.
        match text.len() {
            short @ 0..127 => bytes.push(u8::try_from(short).unwrap()),
            long => {
                bytes.push(127);
                let mut rest = long - 127;
                while rest >= 128 {
                    bytes.push(u8::try_from(rest % 128).unwrap() | 128);
                    rest /= 128;
                }
                bytes.push(u8::try_from(rest).unwrap());
            }
        }
        bytes.extend(text.as_bytes());
    };
    for (name, value) in fields {
        bytes.push(0x10);
        text(&mut bytes, name);
        text(&mut bytes, value);
    }
    bytes
}

/// A header block of about 4 KB that decodes to `times` × 4 KB. It adds one long field to the
/// dynamic table, then refers to it with one byte at a time.
pub(crate) fn packed(times: usize) -> Vec<u8> {
    let long = block(&[("packed", &"x".repeat(4000))]);
    [&[0x40][..], &long[1..], &[0x80 | 62].repeat(times)].concat()
}

/// A header block in as many frames as it needs; `end` is END_STREAM or 0.
pub(crate) fn block_frames(stream: u32, end: u8, block: &[u8]) -> Vec<Frame> {
    let pieces = block.chunks(16_384);
    let pieces = pieces.map(|piece| Frame::new(CONTINUATION, 0, stream, piece));
    let mut frames: Vec<_> = pieces.collect();
    (frames[0].kind, frames[0].flags) = (HEADERS, end);
    frames.last_mut().unwrap().flags |= END_HEADERS;
    frames
}

/// Cancels a stream.
pub(crate) fn cancel(stream: u32) -> Frame {
    Frame::new(RST_STREAM, 0, stream, &[0, 0, 0, 8])
}

/// The pseudo-header fields of a GET.
pub(crate) const GET: [(&str, &str); 4] = [
    (":method", "GET"),
    (":scheme", "http"),
    (":authority", "a"),
    (":path", "/"),
];

/// A connection on which frames are written and read one by one.
pub(crate) struct Raw<S = TcpStream> {
    pub(crate) stream: S,
}

impl Raw {
    /// A client that has sent its preface and settings.
    pub(crate) async fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self::on(stream, &[]).await
    }

    /// The server side of a connection, after the preface.
    pub(crate) async fn accept(mut stream: TcpStream) -> Self {
        let mut preface = [0; 24];
        stream.read_exact(&mut preface).await.unwrap();
        let mut raw = Self { stream };
        raw.send(&[Frame::new(SETTINGS, 0, 0, &[])]).await;
        raw
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Raw<S> {
    /// A client on an open connection. Sends the preface and these settings.
    pub(crate) async fn on(mut stream: S, settings: &[u8]) -> Self {
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        stream.write_all(preface).await.unwrap();
        let mut raw = Self { stream };
        raw.send(&[Frame::new(SETTINGS, 0, 0, settings)]).await;
        raw
    }

    /// Writes frames, and ignores a closed connection.
    pub(crate) async fn send(&mut self, frames: &[Frame]) {
        let bytes: Vec<u8> = frames.iter().flat_map(Frame::bytes).collect();
        let _ = self.stream.write_all(&bytes).await;
    }

    /// Sends a request without a body on this stream.
    pub(crate) async fn get(&mut self, stream: u32, fields: &[(&str, &str)]) {
        let flags = END_STREAM | END_HEADERS;
        let frame = Frame::new(HEADERS, flags, stream, &block(fields));
        self.send(&[frame]).await;
    }

    /// The next frame other than SETTINGS and WINDOW_UPDATE, or `None` when the connection ends.
    pub(crate) async fn next(&mut self) -> Option<Frame> {
        loop {
            let frame = timeout(TIMEOUT, self.read()).await;
            let frame = frame.expect("a frame in time")?;
            if !matches!(frame.kind, SETTINGS | WINDOW_UPDATE) {
                return Some(frame);
            }
        }
    }

    /// The next frame of this type, skipping all others.
    pub(crate) async fn until(&mut self, kind: u8) -> Option<Frame> {
        loop {
            let frame = self.next().await?;
            if frame.kind == kind {
                return Some(frame);
            }
        }
    }

    /// Waits until the other side has read all that was sent; false if it sends GOAWAY or closes.
    pub(crate) async fn round_trip(&mut self) -> bool {
        self.send(&[Frame::new(PING, 0, 0, &[7; 8])]).await;
        loop {
            match self.next().await.map(|frame| frame.kind) {
                Some(PING) => return true,
                Some(GOAWAY) | None => return false,
                Some(_) => {}
            }
        }
    }

    /// The next frame of any type.
    pub(crate) async fn read(&mut self) -> Option<Frame> {
        let mut head = [0; 9];
        self.stream.read_exact(&mut head).await.ok()?;
        let [a, b, c, kind, flags, s, t, u, v] = head;
        let length = u32::from_be_bytes([0, a, b, c]);
        let mut payload = vec![0; length as usize];
        self.stream.read_exact(&mut payload).await.ok()?;
        Some(Frame {
            kind,
            flags,
            stream: u32::from_be_bytes([s, t, u, v]),
            payload,
        })
    }
}
