//! Keys over plain HTTP, below `/v1/keys/`.
//!
//! A write is one `KV.Txn` call through the same services as a gRPC client's. A read is authorized
//! like `KV.Range`, and shares its rendering with all other requests for the same keys.

mod browser;
mod cache;
mod error;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod metrics;
mod read;
mod recent;
mod relayed;
mod request;
mod slashes;
mod tag;
mod write;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Method, Response, header};
use prost::Message;
use rpc::{Call, Handler, InProcess};
use store_api::verdict::Proposed;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

pub use self::browser::check_browser;
use self::error::explain_denial;
pub use self::error::key_error;
pub(crate) use self::metrics::ReadMetrics;
pub(crate) use self::read::KeyReader;
pub use self::relayed::{KeyRead, KeyTarget};
use self::request::{Action, KeyRequest};
pub use self::request::{KEYS_PATH, KeyQuery, is_key_path};
use crate::auth::authorizer::Login;
use crate::auth::passwords::Passwords;

/// Serves the paths of keys.
pub(crate) struct HttpKeys {
    pub(crate) reader: KeyReader,
    /// Shared with the Auth service, so that both have one queue.
    pub(crate) passwords: Passwords,
    pub(crate) metrics: ReadMetrics,
}

impl HttpKeys {
    pub(super) async fn serve(
        &self,
        services: &Arc<dyn Handler>,
        call: Box<Call>,
    ) -> Response<Body> {
        let (method, started) = (call.method().clone(), Instant::now());
        let mut waited = Duration::ZERO;
        // Boxed, so that a waiting request keeps neither its head nor the state of a write.
        let response = match Box::pin(self.start(Arc::clone(services), *call)).await {
            Ok(Started::Read(read)) => self.reader.serve(&read, &mut waited).await,
            Ok(Started::Written(response)) => Ok(*response),
            Err(status) => Err(status),
        };
        let (response, error) = match response {
            Ok(response) => (response, None),
            Err(status) => (key_error(&status), Some(status)),
        };
        if matches!(method, Method::GET | Method::HEAD) {
            let took = started.elapsed().saturating_sub(waited);
            self.metrics.record(response.status(), error.as_ref(), took);
        }
        finish(&method, response)
    }

    async fn start(&self, services: Arc<dyn Handler>, call: Call) -> Result<Started, Status> {
        let (mut head, body) = call.into_parts();
        let (request, login) = match self.admit(&mut head).await {
            Ok(admitted) => admitted,
            Err(status) => {
                report(&head);
                return Err(Proposed::No.mark(status));
            }
        };
        match request.action {
            Action::Read { query, known } => {
                report(&head);
                let read = self.reader.prepare(&head, login, request.key, query, known);
                Ok(Started::Read(Box::new(read)))
            }
            Action::Write(action) => {
                let (key, caller) = (request.key, &login.caller);
                let verb = match action.condition {
                    Some(_) => "read and write",
                    None => "write",
                };
                let write = write::prepare(&self.reader, &head, caller, body, key.clone(), action);
                let write = write.await.map_err(|status| Proposed::No.mark(status))?;
                let response = write.submit(InProcess(services), head).await;
                let response = response.map_err(|it| explain_denial(it, caller, verb, &key))?;
                Ok(Started::Written(Box::new(response)))
            }
        }
    }

    async fn admit(&self, head: &mut Parts) -> Result<(KeyRequest, Login), Status> {
        match rpc::is_client_encrypted() {
            true => browser::check_origin(&head.headers)?,
            false => browser::check(&head.headers, &head.uri, |it| self.reader.is_member(it))?,
        }
        let request = KeyRequest::parse(head)?;
        let login = self.reader.authorizer.log_in(head, &self.passwords).await?;
        Ok((request, login))
    }
}

enum Started {
    Read(Box<read::Read>),
    Written(Box<Response<Body>>),
}

/// The gRPC request that names the keys of an HTTP request for the audit log. It has no value.
pub(super) fn describe(head: &Parts) -> Option<Bytes> {
    let KeyRequest { key, action } = KeyRequest::parse(head).ok()?;
    Some(Bytes::from(match action {
        Action::Read { .. } => read::range_request(key).encode_to_vec(),
        Action::Write(action) => write::txn(key, &action, Bytes::new()).encode_to_vec(),
    }))
}

fn report(head: &Parts) {
    if let Some(observer) = rpc::observer(&head.extensions)
        && let Some(message) = describe(head)
    {
        observer.request(&message);
    }
}

/// Adds the headers that keep a browser from running, embedding or caching a response.
pub(super) fn finish(method: &Method, mut response: Response<Body>) -> Response<Body> {
    let policy = header::HeaderName::from_static("cross-origin-resource-policy");
    for (name, value) in [
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
        (policy, "same-origin"),
    ] {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    if method == Method::HEAD {
        let body = std::mem::take(response.body_mut());
        let length = http_body::Body::size_hint(&body).exact();
        if let Some(length) = length.filter(|_| response.status() != 304) {
            let headers = response.headers_mut();
            headers.insert(header::CONTENT_LENGTH, length.into());
        }
    }
    response
}
