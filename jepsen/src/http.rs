//! One HTTP request on a connection of its own.
//!
//! Owns the reading of the answer's head and body. Never tries again.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long a request may take.
const TIMEOUT: Duration = Duration::from_secs(2);
/// More headers than any answer has that is asked for here.
const HEADERS_MAX: usize = 32;

/// An answer.
pub(crate) struct Response {
    pub(crate) status: u16,
    /// Names are lower case.
    headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

impl Response {
    /// The value of a header.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(item, _)| item == name);
        found.map(|(_, value)| value.as_str())
    }
}

/// Asks for a path, and reads until the other side is done.
pub(crate) async fn get(address: SocketAddr, path: &str) -> anyhow::Result<Response> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let request = format!("GET {path} HTTP/1.1\r\nhost: jepsen\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await?;
        parse(&bytes)
    };
    timeout(TIMEOUT, exchange).await.context("no answer")?
}

fn parse(bytes: &[u8]) -> anyhow::Result<Response> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut head = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(length) = head.parse(bytes)? else {
        anyhow::bail!("the answer ends within its head");
    };
    let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
    let headers = head.headers.iter();
    Ok(Response {
        status: head.code.context("it has a status")?,
        headers: headers
            .map(|item| (item.name.to_lowercase(), text(item.value)))
            .collect(),
        body: bytes[length..].to_vec(),
    })
}
