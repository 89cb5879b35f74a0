//! Calls another service as any HTTP client would: through the proxy that `http_proxy` names.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1::handshake;
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(5);
const BODY_BYTES_MAX: usize = 16 * 1024;

/// Sends a GET for `url`, and describes the response or the failure in indented lines.
pub(super) async fn describe(url: &Uri) -> String {
    let result = match tokio::time::timeout(TIMEOUT, get(url)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => format!("failed: {error}"),
        Err(_) => format!("no response within {TIMEOUT:?}"),
    };
    let text = format!("GET {url}: {}", result.trim_end());
    text.lines().flat_map(|line| ["  ", line, "\n"]).collect()
}

/// Returns the status and the body.
async fn get(url: &Uri) -> Result<String, Box<dyn Error + Send + Sync>> {
    let proxy: Uri = std::env::var("http_proxy")?.parse()?;
    let proxy = proxy.authority().ok_or("http_proxy has no address")?;
    let stream = TcpStream::connect(proxy.as_str()).await?;
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    // Connection errors surface through the sender.
    tokio::spawn(connection);
    let request = Request::get(url).header("host", url.host().unwrap_or_default());
    let request = request.body(Empty::<Bytes>::new())?;
    let response = sender.send_request(request).await?;
    let status = response.status().as_u16();
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX);
    let body = body.collect().await?.to_bytes();
    Ok(format!("{status} {}", String::from_utf8_lossy(&body)))
}
