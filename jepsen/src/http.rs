//! A minimal HTTP client: one request per connection, without retries.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use tls::Dialer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(2);
/// More than any response here has.
const HEADERS_MAX: usize = 32;

/// An HTTP response.
pub(crate) struct Response {
    pub(crate) status: u16,
    /// Names are lower case.
    headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

impl Response {
    /// The value of a header.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str())
    }
}

/// Sends a GET request and reads the response until EOF.
pub(crate) async fn get(address: SocketAddr, path: &str) -> anyhow::Result<Response> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let request = format!("GET {path} HTTP/1.1\r\nhost: jepsen\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await?;
        parse(&bytes)
    };
    timeout(TIMEOUT, exchange)
        .await
        .context("the request timed out")?
}

/// Sends a GET request over HTTP/2, which is what the dialer negotiates.
pub(crate) async fn get_over_tls(
    dialer: &Dialer,
    address: SocketAddr,
    path: &str,
) -> anyhow::Result<Response> {
    let exchange = async {
        let request = http::Request::get(format!("https://{address}{path}")).body(())?;
        let stream = dialer.clone().dial(request.uri().clone()).await?;
        let (client, connection) = h2::client::handshake(stream).await?;
        // It ends when the client and the response are dropped.
        tokio::spawn(connection);
        let mut client = client.ready().await?;
        let (head, mut stream) = client.send_request(request, true)?.0.await?.into_parts();
        let mut body = Vec::new();
        while let Some(chunk) = stream.data().await.transpose()? {
            stream.flow_control().release_capacity(chunk.len())?;
            body.extend(chunk);
        }
        let headers = head.headers.iter();
        Ok(Response {
            status: head.status.as_u16(),
            headers: headers
                .map(|(name, value)| (name.to_string(), text(value.as_bytes())))
                .collect(),
            body,
        })
    };
    timeout(TIMEOUT, exchange)
        .await
        .context("the request timed out")?
}

fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value).into_owned()
}

fn parse(bytes: &[u8]) -> anyhow::Result<Response> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut head = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(length) = head.parse(bytes)? else {
        anyhow::bail!("the response head is truncated");
    };
    let headers = head.headers.iter();
    Ok(Response {
        status: head.code.context("the response has no status")?,
        headers: headers
            .map(|header| (header.name.to_lowercase(), text(header.value)))
            .collect(),
        body: bytes[length..].to_vec(),
    })
}
