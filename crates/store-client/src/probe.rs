//! Probes an endpoint: is it reachable, and does its node have quorum?
//!
//! The probe is gRPC's health check with etcd's `hasleader` metadata. It needs no credentials and
//! changes nothing, so it can be sent to several endpoints at once.

use std::future::poll_fn;
use std::pin::Pin;

use store_api::write_id::POSITION_KEY;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::codegen::{Body as _, Service, http};
use tonic::{Code, Status};

use crate::channel::CallChannel;
use crate::endpoint::Endpoint;
use crate::error::{reason, timeout_reason};

const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// An empty, uncompressed gRPC message.
const EMPTY_MESSAGE: &str = "\0\0\0\0\0";

/// The result of a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Health {
    /// It responded and did not report a missing leader.
    Ready,
    /// It responded that it is unavailable, for this reason.
    NoQuorum(String),
    /// It did not respond, for this reason.
    Unreachable(String),
}

/// Probes `endpoint`, connecting first if needed.
pub(crate) async fn probe(endpoint: &Endpoint, deadline: Instant) -> Health {
    let wait = deadline.saturating_duration_since(Instant::now());
    let channel = CallChannel::new(endpoint.channel(), deadline, None);
    match timeout_at(deadline, check(endpoint, channel)).await {
        Ok(Ok(health)) => health,
        Ok(Err(error)) => Health::Unreachable(reason(&Status::from_error(error.into()))),
        Err(_elapsed) => Health::Unreachable(timeout_reason(wait)),
    }
}

async fn check(
    endpoint: &Endpoint,
    mut channel: CallChannel,
) -> Result<Health, tonic::transport::Error> {
    let request = http::Request::post(HEALTH_CHECK)
        .version(http::Version::HTTP_2)
        .header(http::header::CONTENT_TYPE, "application/grpc")
        .header(http::header::TE, "trailers")
        .header("hasleader", "true")
        .body(Body::new(EMPTY_MESSAGE.to_owned()))
        .expect("the path and the headers are valid constants");
    poll_fn(|context| channel.poll_ready(context)).await?;
    let (head, mut body) = channel.call(request).await?.into_parts();
    // An unread response would reset the stream, and servers limit resets.
    while let Some(Ok(_)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {}
    let health = match Status::from_header_map(&head.headers) {
        Some(status) if status.code() == Code::Unavailable => Health::NoQuorum(reason(&status)),
        // A server without the health service is still reachable.
        _ => Health::Ready,
    };
    let position = head
        .headers
        .get(POSITION_KEY)
        .and_then(|it| it.to_str().ok()?.parse().ok());
    endpoint.set_position(position);
    Ok(health)
}
