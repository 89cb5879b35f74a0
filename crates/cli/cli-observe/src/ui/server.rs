//! The loopback HTTP server of `skein ui`.
//!
//! Every path starts with a random token, so that other local users and web pages cannot use the
//! login. A cookie would not do: browsers send it to every port of a host.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use dashboard::routes::{self, Route, ViewQuery};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Response, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use sha2::{Digest, Sha256};
use tokio::net::TcpListener;

/// Further connections wait in the listen queue.
const CONNECTIONS_MAX: usize = 128;
/// The largest request head. Browsers also send the cookies of other local servers.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// The time for a request head to arrive, and for an idle connection to send its next one.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed accept, to avoid spinning.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Serves the dashboard below `/TOKEN/ui` until the future is dropped. `view` runs its queries.
pub(super) async fn serve(
    listener: TcpListener,
    token: &str,
    view: impl AsyncFn(ViewQuery) -> Response<Bytes>,
) {
    let view = &view;
    let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        let route = route(request.method(), request.uri(), token);
        async move {
            let response: Response<Bytes> = match route {
                Route::Respond(response) => response,
                Route::Query(query) => view(query).await,
            };
            Ok::<_, Infallible>(response.map(Full::new))
        }
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX);
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    connections.push(builder.serve_connection(TokioIo::new(stream), service));
                }
                Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
            },
            // An error affects only its connection.
            Some(_) = connections.next() => {}
        }
    }
}

fn route(method: &Method, uri: &Uri, token: &str) -> Route {
    let path = uri.path().strip_prefix('/').unwrap_or_default();
    let (offered, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
    // Comparing digests takes a time that reveals nothing about the token.
    if Sha256::digest(offered) == Sha256::digest(token) {
        return routes::route(method, rest, uri.query());
    }
    let reason = "the URL lacks the token of the running `skein ui`; use the URL that it printed";
    Route::Respond(routes::denied(uri.path(), reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status of the response, or `None` for a query.
    fn status(path: &str) -> Option<u16> {
        match route(&Method::GET, &path.parse().unwrap(), "secret") {
            Route::Respond(response) => Some(response.status().as_u16()),
            Route::Query(_) => None,
        }
    }

    #[test]
    fn nothing_is_served_without_the_token() {
        for path in [
            "/",
            "*",
            "/ui/",
            "/ui/api/config",
            "//ui/api/config",
            "/secre/ui/api/config",
            "/secrets/ui/api/config",
        ] {
            assert_eq!(status(path), Some(403), "{path}");
        }
        assert_eq!(status("/secret/ui/graph"), Some(200));
        assert_eq!(status("/secret/ui/api/config"), None);
        assert_eq!(status("/secret"), Some(404));
    }
}
