//! Health checks over HTTP/2, each on a new connection.

use std::pin::pin;

use bytes::Bytes;
use h2::client::SendRequest;
use http::{Request, header};

use super::HealthCheckError;
use crate::net::io::Stream;

/// Sends `GET path` and returns the response status. The body is not read.
pub(super) async fn get_status(
    stream: Stream,
    path: &str,
    host: &str,
) -> Result<u16, HealthCheckError> {
    let url = url(&stream, host, path);
    with_connection(stream, |send| get(send, url)).await
}

async fn get(send: SendRequest<Bytes>, url: String) -> Result<u16, HealthCheckError> {
    let request = Request::get(url).header(header::USER_AGENT, "skein-probe");
    let request = request.header(header::ACCEPT, "*/*").body(());
    let request = request.map_err(|_| HealthCheckError::NotHttp)?;
    let (response, _) = send.ready().await?.send_request(request, true)?;
    Ok(response.await?.status().as_u16())
}

/// Builds the absolute URI that an HTTP/2 request needs.
pub(super) fn url(stream: &Stream, host: &str, path: &str) -> String {
    let scheme = if stream.is_tls() { "https" } else { "http" };
    format!("{scheme}://{host}{path}")
}

/// Drives an HTTP/2 connection on `stream` for the duration of one call.
pub(super) async fn with_connection<T, F: Future<Output = Result<T, HealthCheckError>>>(
    stream: Stream,
    call: impl FnOnce(SendRequest<Bytes>) -> F,
) -> Result<T, HealthCheckError> {
    let (send, connection) = h2::client::handshake(stream).await?;
    let mut call = pin!(call(send));
    let ended = tokio::select! {
        result = &mut call => return result,
        ended = connection => ended,
    };
    // The response may have arrived together with the close.
    match call.await {
        Err(HealthCheckError::Http2(_)) => {
            Err(ended.map_or_else(HealthCheckError::Http2, |()| HealthCheckError::Closed))
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// SETTINGS, a bodiless response with `:status: 200` on stream 1, and GOAWAY with `NO_ERROR`.
    const RESPONSE: &[u8] = b"\0\0\0\x04\0\0\0\0\0\
        \0\0\x01\x01\x05\0\0\0\x01\x88\
        \0\0\x08\x07\0\0\0\0\0\0\0\0\x01\0\0\0\0";

    #[tokio::test]
    async fn accepts_a_response_that_arrives_together_with_the_close() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        for _ in 0..20 {
            let stream = TcpStream::connect(address).await.unwrap();
            let (mut server, _) = listener.accept().await.unwrap();
            let responder = tokio::spawn(async move {
                let mut preface = [0; 24];
                server.read_exact(&mut preface).await.unwrap();
                let mut frame = [0; 9];
                // Read up to the request's HEADERS frame.
                while frame[3] != 1 {
                    server.read_exact(&mut frame).await.unwrap();
                    let mut content = vec![0; usize::from(frame[2])];
                    server.read_exact(&mut content).await.unwrap();
                }
                server.write_all(RESPONSE).await.unwrap();
                server.shutdown().await.unwrap();
                let _ = server.read_to_end(&mut Vec::new()).await;
            });
            get_status(stream.into(), "/", "a.example").await.unwrap();
            responder.abort();
        }
    }
}
