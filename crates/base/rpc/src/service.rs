//! The service traits, and dispatch from a call's path to its service.
//!
//! The code generated from a `.proto` file implements [`Service`].

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tls::ClientIdentity;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

/// As an extension of an HTTP/2 response, resets its stream at shutdown. A body cannot do that,
/// because it is not polled while the client does not read.
#[derive(Debug, Clone)]
pub struct ResetOnShutdown(pub lifecycle::Shutdown);

/// An incoming call. Its path names the service and the method.
pub type Call = http::Request<Body>;

/// The future of a response.
pub type Answering = Pin<Box<dyn Future<Output = http::Response<Body>> + Send>>;

/// Resolves when the identity of a connection's client is no longer accepted.
pub type Revoked = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Handles calls: a set of services, or middleware around them.
pub trait Handler: Send + Sync + 'static {
    /// Starts handling `call`.
    fn handle(&self, call: Call) -> Answering;

    /// Called once for each connection, on the port's outermost handler. Shortly after the future
    /// resolves, the connection is closed, which also ends the streams that it has open.
    fn revoked(&self, _client: &ClientIdentity) -> Option<Revoked> {
        None
    }
}

/// A gRPC service.
pub trait Service: Send + Sync + 'static {
    /// The full name, `package.Service`.
    const NAME: &'static str;

    /// Dispatches `call` to the method that [`method`] returns for it.
    fn call(&self, call: Call) -> Answering;
}

/// The message size limits of a service, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct MessageLimits {
    /// The largest request. A larger one is rejected before it is read.
    pub request: usize,
    /// The largest response.
    pub answer: usize,
}

impl Default for MessageLimits {
    /// gRPC's usual 4 MiB for requests, and no limit for responses.
    fn default() -> Self {
        Self {
            request: 4 << 20,
            answer: usize::MAX,
        }
    }
}

/// The method name of a call: the part of its path after the last `/`.
pub fn method(call: &Call) -> &str {
    let path = call.uri().path();
    last_slash(path.as_bytes()).map_or(path, |slash| &path[slash + 1..])
}

/// The service name of a call, if its path has the form `/service/method`.
fn service(call: &Call) -> Option<&[u8]> {
    let path = call.uri().path().as_bytes().strip_prefix(b"/")?;
    Some(&path[..last_slash(path)?])
}

/// A method's name is too short for the set-up of `rsplit_once` to pay.
#[inline]
fn last_slash(path: &[u8]) -> Option<usize> {
    path.iter().rposition(|byte| *byte == b'/')
}

/// The response to a call of an unknown method.
pub fn no_such_method(call: &Call) -> Answering {
    let path = call.uri().path();
    reject(Status::unimplemented(format!(
        "skein: unknown method {path}"
    )))
}

/// A response that consists of `status` only.
pub fn reject(status: Status) -> Answering {
    Box::pin(std::future::ready(status.into_http()))
}

/// A set of services, looked up by name.
#[derive(Default)]
pub struct Services {
    by_name: Vec<(&'static str, Box<dyn Erased>)>,
}

impl Services {
    /// Adds `service`, replacing any service of the same name. Later ones are searched first.
    #[must_use]
    pub fn with<S: Service>(mut self, service: S) -> Self {
        self.by_name.retain(|(name, _)| *name != S::NAME);
        self.by_name.insert(0, (S::NAME, Box::new(service)));
        self
    }

    /// Whether the set has the service that `call` addresses.
    pub fn contains(&self, call: &Call) -> bool {
        self.find(call).is_some()
    }

    fn find(&self, call: &Call) -> Option<&dyn Erased> {
        let wanted = service(call)?;
        // With about a dozen services, a linear search is faster than hashing.
        let (_, found) = self
            .by_name
            .iter()
            .find(|(name, _)| name.as_bytes() == wanted)?;
        Some(&**found)
    }
}

impl Handler for Services {
    fn handle(&self, call: Call) -> Answering {
        match self.find(&call) {
            Some(service) => service.call(call),
            None => no_such_method(&call),
        }
    }
}

/// An object-safe form of [`Service`].
trait Erased: Send + Sync {
    fn call(&self, call: Call) -> Answering;
}

impl<S: Service> Erased for S {
    fn call(&self, call: Call) -> Answering {
        Service::call(self, call)
    }
}

/// A transport for gRPC clients that calls a handler directly, without a socket.
#[derive(Clone)]
pub struct InProcess(pub Arc<dyn Handler>);

impl tonic::codegen::Service<Call> for InProcess {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = InfallibleFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, call: Call) -> InfallibleFuture {
        InfallibleFuture(self.0.handle(call))
    }
}

/// A response future with the `Result` output that tonic and hyper expect.
pub struct InfallibleFuture(pub(crate) Answering);

impl Future for InfallibleFuture {
    type Output = Result<http::Response<Body>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(context).map(Ok)
    }
}
