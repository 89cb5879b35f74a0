//! The channel for one call to one endpoint.
//!
//! It adds the auth token and `grpc-timeout` to each request. With the timeout, a node that has no
//! leader can reject a write before the deadline, instead of leaving its outcome unknown. The
//! client, not this channel, enforces the deadline.

use std::task::{Context, Poll};
use std::time::Duration;

use store_api::write_id::{ID_KEY, WriteId};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::HeaderValue;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

const TIMEOUT_KEY: &str = "grpc-timeout";
/// The metadata that carries a token, as etcd's clients send it.
pub(crate) const TOKEN_KEY: &str = "token";
/// Added to the timeout that is sent. The transport enforces that timeout too, and must not fire
/// before the client's own deadline, which gives a better error.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(100);
/// The largest value that fits the eight digits of `grpc-timeout`, in milliseconds.
const TIMEOUT_MS_MAX: u128 = 99_999_999;

/// A channel that sends the call's deadline and auth token with each request.
#[derive(Debug, Clone)]
pub struct CallChannel {
    channel: Channel,
    deadline: Instant,
    token: Option<HeaderValue>,
    write_id: Option<WriteId>,
}

impl CallChannel {
    pub(crate) fn new(channel: Channel, deadline: Instant, token: Option<HeaderValue>) -> Self {
        Self {
            channel,
            deadline,
            token,
            write_id: None,
        }
    }

    pub(crate) fn with_write_id(self, write_id: Option<WriteId>) -> Self {
        Self { write_id, ..self }
    }
}

impl Service<http::Request<Body>> for CallChannel {
    type Response = <Channel as Service<http::Request<Body>>>::Response;
    type Error = <Channel as Service<http::Request<Body>>>::Error;
    type Future = <Channel as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let left = self.deadline.saturating_duration_since(Instant::now()) + TIMEOUT_MARGIN;
        let timeout = format!("{}m", left.as_millis().min(TIMEOUT_MS_MAX));
        let timeout = timeout
            .parse()
            .expect("digits and a letter are a header value");
        request.headers_mut().insert(TIMEOUT_KEY, timeout);
        if let Some(token) = &self.token {
            request.headers_mut().insert(TOKEN_KEY, token.clone());
        }
        if let Some(id) = self.write_id {
            let mut value = HeaderValue::try_from(id.to_string()).expect("an id is ASCII");
            // It never repeats, so keep it out of HPACK's table.
            value.set_sensitive(true);
            request.headers_mut().insert(ID_KEY, value);
        }
        self.channel.call(request)
    }
}
