//! An HTTP/3 client on quinn and h3, which can also send raw frames.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use h3::error::StreamError;
use http::request::Builder;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, ConnectionError, Endpoint, RecvStream, SendStream};
use tokio::time::timeout;
use tokio_rustls::rustls::ClientConfig;

use crate::harness::TIMEOUT;
use crate::http2::{FullResponse, request_to};

pub(super) type Stream = h3::client::RequestStream<h3_quinn::BidiStream<Bytes>, Bytes>;

pub(super) struct Client {
    pub(super) endpoint: Endpoint,
    pub(super) quic: Connection,
    send: h3::client::SendRequest<h3_quinn::OpenStreams, Bytes>,
}

pub(super) async fn in_time<T>(work: impl Future<Output = T>) -> T {
    timeout(3 * TIMEOUT, work).await.expect("a result in time")
}

pub(super) fn endpoint(mut tls: ClientConfig) -> Endpoint {
    (tls.alpn_protocols, tls.enable_early_data) = (vec![b"h3".into()], true);
    let tls = Arc::new(QuicClientConfig::try_from(tls).unwrap());
    let mut endpoint = Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(tls));
    endpoint
}

impl Client {
    /// `None` if the connection is refused or closed at once.
    pub(super) async fn connect(tls: ClientConfig, address: SocketAddr) -> Option<Self> {
        let endpoint = endpoint(tls);
        let connecting = endpoint.connect(address, "a").unwrap();
        let connecting = connecting.into_0rtt().map(drop).expect_err("no 0-RTT");
        let quic = in_time(connecting).await.ok()?;
        let (mut driver, send) = h3::client::new(h3_quinn::Connection::new(quic.clone()))
            .await
            .ok()?;
        tokio::spawn(async move { driver.wait_idle().await });
        Some(Self {
            endpoint,
            quic,
            send,
        })
    }

    pub(super) async fn start(&self, request: Builder) -> Result<Stream, StreamError> {
        in_time(self.send.clone().send_request(request.body(()).unwrap())).await
    }

    pub(super) async fn fetch(&self, request: Builder) -> Result<FullResponse, StreamError> {
        let mut stream = self.start(request).await?;
        let _ = stream.finish().await;
        read_response(&mut stream).await
    }

    pub(super) async fn get(&self, path: &str) -> FullResponse {
        self.fetch(request_to("GET", path)).await.unwrap()
    }

    /// Opens a stream with these bytes. Dropping its sending half ends it.
    pub(super) async fn raw(&self, bytes: &[u8]) -> Option<(SendStream, RecvStream)> {
        let (mut send, receive) = in_time(self.quic.open_bi()).await.ok()?;
        let _ = in_time(send.write_all(bytes)).await;
        Some((send, receive))
    }

    pub(super) async fn close_code(&self) -> u64 {
        match in_time(self.quic.closed()).await {
            ConnectionError::ApplicationClosed(close) => close.error_code.into(),
            other => panic!("{other}"),
        }
    }
}

pub(super) async fn read_response(stream: &mut Stream) -> Result<FullResponse, StreamError> {
    let (head, ()) = in_time(stream.recv_response()).await?.into_parts();
    let mut body = Vec::new();
    while let Some(data) = in_time(stream.recv_data()).await? {
        body.put(data);
    }
    let trailers = in_time(stream.recv_trailers()).await?;
    Ok(FullResponse {
        status: head.status,
        headers: head.headers,
        body,
        trailers,
    })
}
