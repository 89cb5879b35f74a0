//! The client, and the course of one call.

use std::collections::HashMap;
use std::error::Error as _;
use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Method, Request, Uri, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use model::CaSource;
use parking_lot::Mutex;

use crate::connect::{Connector, Origin};
use crate::guard::{Guard, Permits};
use crate::message::{Error, Limits, Response, USER_AGENT};
use crate::pool::Pool;
use crate::trust::Trust;

/// Maximum number of servers that one client keeps connections to. At the limit it starts afresh.
const ORIGINS_MAX: usize = 64;

/// The settings of a [`Client`].
#[derive(Debug, Clone, Default)]
pub struct ClientOptions {
    /// The CAs that verify `https` servers; `None` uses the system's.
    pub ca: Option<CaSource>,
    /// Speak only HTTP/2, as gRPC requires: by ALPN with TLS, and by prior knowledge without.
    /// Otherwise the client speaks only HTTP/1.1.
    pub http2: bool,
}

/// An HTTP client with keep-alive connections, which its clones share.
///
/// A connection is driven by the runtime that opened it. To keep a worker's calls on its own
/// thread, give each worker a [`Client::with_own_connections`].
#[derive(Clone)]
pub struct Client {
    trust: Arc<Trust>,
    http2: bool,
    permits: Option<Permits>,
    pools: Arc<Mutex<HashMap<Origin, Arc<Pool>>>>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut client = f.debug_struct("Client");
        client.field("http2", &self.http2).finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client, which needs no runtime. It reads the file of a given CA. The system's CAs
    /// are loaded once for all clients, by the first `https` call.
    ///
    /// # Errors
    /// The given CA cannot be loaded.
    pub fn new(options: ClientOptions) -> Result<Self, Error> {
        let trust = match &options.ca {
            Some(ca) => Arc::new(Trust::load(ca)?),
            None => Trust::system(),
        };
        Ok(Self {
            trust,
            http2: options.http2,
            permits: None,
            pools: Arc::default(),
        })
    }

    /// A client with the same settings that shares no connection with this one. It does no I/O.
    #[must_use]
    pub fn with_own_connections(&self) -> Self {
        Self {
            pools: Arc::default(),
            ..self.clone()
        }
    }

    /// The same, which connects only where `permits` allows.
    #[must_use]
    pub fn restricted(&self, permits: Option<Permits>) -> Self {
        Self {
            permits,
            ..self.with_own_connections()
        }
    }

    /// Sends `request`, whose URI is absolute, and reads the whole response. Dropping the future
    /// cancels the call.
    ///
    /// A `Host` header replaces the URI's host in the request, but not for connecting or for
    /// verifying the certificate. If a reused connection closes before a response begins, the
    /// request is sent once more, so it must be safe to repeat.
    ///
    /// # Errors
    /// There is no complete response within `limits`. No status is an error.
    pub async fn send(&self, request: Request<Bytes>, limits: Limits) -> Result<Response, Error> {
        let origin = Origin::of(request.uri())?;
        let request = self.prepare(request, &origin)?;
        let pool = self.pool(origin);
        let call = Box::pin(call(&pool, request, limits.body_bytes_max));
        let start = tokio::time::Instant::now();
        let result = tokio::time::timeout(limits.timeout, call).await;
        result.unwrap_or_else(|_| {
            pool.record_timeout(start);
            Err(Error::Timeout)
        })
    }

    fn pool(&self, origin: Origin) -> Arc<Pool> {
        let mut pools = self.pools.lock();
        pools.retain(|_, pool| pool.is_permitted());
        if pools.len() >= ORIGINS_MAX && !pools.contains_key(&origin) {
            pools.clear();
        }
        let pool = pools.entry(origin).or_insert_with_key(|origin| {
            let guard = self.permits.clone().map(Guard::new);
            let connector = Connector::new(origin.clone(), Arc::clone(&self.trust), guard);
            Arc::new(Pool::new(connector, self.http2))
        });
        Arc::clone(pool)
    }

    /// Gives the request the target, host and framing of the client's HTTP version.
    fn prepare(
        &self,
        request: Request<Bytes>,
        origin: &Origin,
    ) -> Result<Request<Full<Bytes>>, Error> {
        let (mut head, body) = request.into_parts();
        let invalid = |error: http::Error| Error::caused_by("the request is invalid", &error);
        let authority = match head.headers.remove(header::HOST) {
            Some(host) => Authority::try_from(host.as_bytes()).map_err(|it| invalid(it.into()))?,
            None => origin.authority.clone(),
        };
        // Joined again because the path of `http://host?query` is empty.
        let mut uri = match head.uri.query() {
            Some(query) => Uri::builder().path_and_query(format!("{}?{query}", head.uri.path())),
            None => Uri::builder().path_and_query(head.uri.path()),
        };
        if self.http2 {
            let scheme = match origin.is_https {
                true => Scheme::HTTPS,
                false => Scheme::HTTP,
            };
            uri = uri.scheme(scheme).authority(authority);
        } else {
            let host = HeaderValue::from_str(authority.as_str());
            let host = host.map_err(|it| invalid(it.into()))?;
            head.headers.insert(header::HOST, host);
        }
        head.uri = uri.build().map_err(invalid)?;

        let user_agent = head.headers.entry(header::USER_AGENT);
        user_agent.or_insert(const { HeaderValue::from_static(USER_AGENT) });
        head.headers.remove(header::TRANSFER_ENCODING);
        let expects_body = matches!(head.method, Method::POST | Method::PUT | Method::PATCH);
        if expects_body || !body.is_empty() || head.headers.contains_key(header::CONTENT_LENGTH) {
            head.headers
                .insert(header::CONTENT_LENGTH, body.len().into());
        }
        Ok(Request::from_parts(head, Full::new(body)))
    }
}

async fn call(
    pool: &Pool,
    request: Request<Full<Bytes>>,
    body_bytes_max: usize,
) -> Result<Response, Error> {
    let _permit = pool.admit()?;
    let mut connection = pool.acquire().await?;
    let spare = connection.is_reused.then(|| request.clone());
    let mut result = connection.send(request).await;
    if let Some(request) = spare
        && result.as_ref().is_err_and(is_connection_lost)
    {
        connection = pool.replace(connection).await?;
        result = connection.send(request).await;
    }
    let response = result.map_err(|error| match error.is_parse() {
        true => Error::caused_by("the response is invalid", &error).in_response(),
        false => Error::caused_by("the request failed", &error),
    })?;
    let response = read_response(response, body_bytes_max).await;
    let response = response.map_err(Error::in_response)?;
    pool.release(connection);
    Ok(response)
}

/// Whether the error is one of the connection, rather than the server's reaction to the request.
fn is_connection_lost(error: &hyper::Error) -> bool {
    let cause = error.source();
    match cause.and_then(|cause| cause.downcast_ref::<h2::Error>()) {
        Some(error) if error.is_reset() => error.reason() == Some(h2::Reason::REFUSED_STREAM),
        _ => !error.is_parse(),
    }
}

async fn read_response(
    response: http::Response<Incoming>,
    body_bytes_max: usize,
) -> Result<Response, Error> {
    let (head, mut incoming) = response.into_parts();
    let (mut body, mut trailers) = (BytesMut::new(), None);
    while let Some(frame) = incoming.frame().await {
        let frame =
            frame.map_err(|error| Error::caused_by("the response is incomplete", &error))?;
        match frame.into_data() {
            Ok(data) if data.len() > body_bytes_max - body.len() => {
                return Err(Error::BodyTooLarge);
            }
            Ok(data) => body.extend_from_slice(&data),
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }
    Ok(Response {
        status: head.status,
        headers: head.headers,
        body: body.freeze(),
        trailers: trailers.unwrap_or_default(),
    })
}
