//! An HTTP/2 client that authenticates with the files of a credentials directory, as curl would.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use hyper::{Request, Uri};
use tls::{ClientStream, Dialer, PemSource, TlsFiles};

use super::WAIT_TIMEOUT;
use super::http::Response;

/// Sends `GET path` with the `cert.pem` and `key.pem` in `credentials`, trusting its `ca.pem`.
pub(crate) fn https_get(
    address: SocketAddr,
    credentials: &Path,
    path: &str,
) -> io::Result<Response> {
    let file = |name| PemSource::new(name, credentials.join(name));
    let dialer = Dialer::tls(TlsFiles {
        identity: Some((file("cert.pem"), file("key.pem"))),
        trusted_ca: Some(file("ca.pem")),
    });
    let dialer = dialer.map_err(io::Error::other)?;
    let exchange = async {
        let uri: Uri = format!("https://{address}{path}").parse().expect("a URI");
        let stream = dialer.dial(uri.clone()).await?;
        get(stream, uri).await.map_err(io::Error::other)
    };
    let run = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, exchange).await? })
    };
    // On a thread of its own, because the caller may be inside a runtime.
    std::thread::scope(|scope| scope.spawn(run).join().expect("the request does not panic"))
}

async fn get(stream: ClientStream, uri: Uri) -> Result<Response, h2::Error> {
    let (client, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(connection);
    let request = Request::get(uri).body(()).expect("a valid request");
    let (response, _) = client.ready().await?.send_request(request, true)?;
    let (parts, mut stream) = response.await?.into_parts();
    let mut body = Vec::new();
    while let Some(chunk) = stream.data().await.transpose()? {
        stream.flow_control().release_capacity(chunk.len())?;
        body.extend_from_slice(&chunk);
    }
    let mut head = format!("HTTP/2 {}", parts.status);
    for (name, value) in &parts.headers {
        head += &format!("\r\n{name}: {}", value.to_str().unwrap_or_default());
    }
    Ok(Response {
        status: parts.status.as_u16(),
        head,
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}
