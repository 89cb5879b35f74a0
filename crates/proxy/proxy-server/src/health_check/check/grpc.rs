//! The gRPC health check (`grpc.health.v1.Health/Check`).
//!
//! The request and the response have one field each, so they are encoded by hand.

use bytes::Bytes;
use h2::RecvStream;
use http::{HeaderMap, Request, header};

use super::{HealthCheckError, http2};
use crate::net::io::Stream;

/// A valid response has only a few bytes.
const RESPONSE_BYTES_MAX: usize = 1024;
/// The encoding of `status = SERVING`, the response's only field.
const SERVING: &[u8] = &[0x08, 0x01];

/// Checks `service`, or the whole server if it is empty.
pub(super) async fn check(
    stream: Stream,
    service: &str,
    host: &str,
) -> Result<(), HealthCheckError> {
    let url = http2::url(&stream, host, "/grpc.health.v1.Health/Check");
    http2::with_connection(stream, |send| call(send, service, &url)).await
}

async fn call(
    send: h2::client::SendRequest<Bytes>,
    service: &str,
    url: &str,
) -> Result<(), HealthCheckError> {
    let request = Request::post(url)
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .header(header::USER_AGENT, "skein-probe")
        .body(())
        .map_err(|_| HealthCheckError::NotHttp)?;
    let mut send = send.ready().await?;
    let (response, mut body) = send.send_request(request, false)?;
    body.send_data(message(service), true)?;
    let (head, mut body) = response.await?.into_parts();
    if head.status != 200 {
        return Err(HealthCheckError::Status(head.status.as_u16()));
    }
    check_status(&head.headers)?;
    let reply = read(&mut body).await?;
    if let Some(trailers) = body.trailers().await? {
        check_status(&trailers)?;
    }
    // The gRPC frame is a flag byte, a four-byte length and the message.
    match reply.get(5..) {
        Some(SERVING) => Ok(()),
        Some(_) => Err(HealthCheckError::NotServing),
        None => Err(HealthCheckError::Closed),
    }
}

/// Fails if `grpc-status` is present and not OK.
fn check_status(fields: &HeaderMap) -> Result<(), HealthCheckError> {
    match fields.get("grpc-status") {
        Some(status) if status != "0" => {
            let status = String::from_utf8_lossy(status.as_bytes());
            Err(HealthCheckError::Grpc(status.into_owned()))
        }
        _ => Ok(()),
    }
}

async fn read(body: &mut RecvStream) -> Result<Vec<u8>, HealthCheckError> {
    let mut response = Vec::new();
    while let Some(data) = body.data().await {
        let data = data?;
        if response.len() + data.len() > RESPONSE_BYTES_MAX {
            return Err(HealthCheckError::NotServing);
        }
        response.extend_from_slice(&data);
        body.flow_control().release_capacity(data.len())?;
    }
    Ok(response)
}

/// Encodes the request, whose only field is `service`, in a gRPC frame.
fn message(service: &str) -> Bytes {
    let mut field = Vec::new();
    if !service.is_empty() {
        field.push(0x0a);
        let mut rest = service.len();
        while rest >= 128 {
            field.push((rest % 128) as u8 | 128);
            rest /= 128;
        }
        field.push(rest as u8);
        field.extend_from_slice(service.as_bytes());
    }
    let mut message = vec![0];
    message.extend_from_slice(&u32::try_from(field.len()).unwrap_or(u32::MAX).to_be_bytes());
    message.extend_from_slice(&field);
    message.into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::Response;
    use proxy_config::compiled::{HealthCheck, HealthCheckKind, UpstreamHttp};
    use tokio::net::TcpListener;

    use super::*;
    use crate::cluster::Dialer;
    use crate::health_check::check::check;
    use crate::health_check::connectors::Connectors;

    /// Checks a server that sends this response. Returns the result and the request body.
    async fn probe(
        data: &'static [u8],
        status: &'static str,
    ) -> (Result<(), HealthCheckError>, Vec<u8>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let mut connection = h2::server::handshake(stream).await.unwrap();
            let (request, mut respond) = connection.accept().await.unwrap().unwrap();
            assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
            tokio::spawn(async move { while connection.accept().await.is_some() {} });
            let received = read(&mut request.into_body()).await.unwrap();
            let mut stream = respond.send_response(Response::new(()), false).unwrap();
            stream.send_data(Bytes::from_static(data), false).unwrap();
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", status.parse().unwrap());
            stream.send_trailers(trailers).unwrap();
            received
        });
        let probe = HealthCheck {
            http: UpstreamHttp::H1,
            tls: None,
            socket: None,
            hostname: None,
            proxy_protocol: None,
            is_shared: true,
            kind: HealthCheckKind::Grpc {
                service: "a.B".into(),
                host: None,
            },
            every: Duration::from_millis(50),
            timeout: Duration::from_secs(5),
            unhealthy_after: 1,
            healthy_after: 1,
            healthy_statuses: Box::default(),
            hold_new_endpoints: false,
            port: None,
            fail_closed: false,
            close_sessions: false,
        };
        (
            check(address, &probe, &Dialer::default(), &Connectors::default()).await,
            server.await.unwrap(),
        )
    }

    #[tokio::test]
    async fn only_serving_is_healthy() {
        let (result, received) = probe(&[0, 0, 0, 0, 2, 8, 1], "0").await;
        assert!(result.is_ok(), "{result:?}");
        assert_eq!(received, b"\0\0\0\0\x05\x0a\x03a.B");
        let (result, _) = probe(&[0, 0, 0, 0, 2, 8, 2], "0").await;
        assert!(
            matches!(result, Err(HealthCheckError::NotServing)),
            "{result:?}"
        );
        let (result, _) = probe(&[], "5").await;
        assert!(
            matches!(&result, Err(HealthCheckError::Grpc(code)) if code == "5"),
            "{result:?}"
        );
    }
}
