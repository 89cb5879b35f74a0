//! The loopback HTTP server of `skein ui`.
//!
//! Every path starts with a random token, so that other local users and web pages cannot use the
//! login. A cookie would not do: browsers send it to every port of a host. A write must also
//! come from the dashboard's own origin, in case a web page has learned the token.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use dashboard::routes::{self, Route, ViewError, ViewQuery};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use sha2::{Digest, Sha256};
use tokio::net::TcpListener;

use super::access::Access;

/// Further connections wait in the listen queue.
const CONNECTIONS_MAX: usize = 128;
/// The largest request head. Browsers also send the cookies of other local servers.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// The time for a request head to arrive, and for an idle connection to send its next one. No page
/// polls at this interval, so no request races with the close.
const HEAD_TIMEOUT: Duration = Duration::from_secs(12);
/// The limits of a write's body.
const BODY_BYTES_MAX: usize = 4 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed accept, to avoid spinning.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Serves the dashboard below `/TOKEN/ui` until the future is dropped. `view` runs its queries,
/// and `edit` gets the bodies of its writes.
pub(super) async fn serve(
    listener: TcpListener,
    token: &str,
    access: &Access,
    view: impl AsyncFn(ViewQuery) -> Response<Bytes>,
    edit: impl AsyncFn(Bytes) -> Response<Bytes>,
) {
    let (view, edit) = (&view, &edit);
    let service = service_fn(move |request: Request<Incoming>| {
        let target = route(&request, token);
        async move {
            let response: Response<Bytes> = match target {
                Target::Dashboard(Route::Respond(response)) => response,
                Target::Dashboard(Route::Query(query)) => view(query).await,
                Target::Access => access.response(),
                Target::Edit => match read_body(request.into_body()).await {
                    Ok(body) => edit(body).await,
                    Err(error) => routes::view_response(Err(error)),
                },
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

enum Target {
    Dashboard(Route),
    Access,
    Edit,
}

fn route<B>(request: &Request<B>, token: &str) -> Target {
    let (method, uri) = (request.method(), request.uri());
    let denied = |reason| Target::Dashboard(Route::Respond(routes::denied(uri.path(), reason)));
    let path = uri.path().strip_prefix('/').unwrap_or_default();
    let (offered, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
    // Comparing digests takes a time that reveals nothing about the token.
    if Sha256::digest(offered) != Sha256::digest(token) {
        denied("the URL lacks the token of the running `skein ui`; use the URL that it printed")
    } else if method == Method::GET && rest == routes::ACCESS_SCRIPT {
        Target::Access
    } else if method != Method::POST || rest != "/ui/api/edit" {
        Target::Dashboard(routes::route(method, rest, uri.query()))
    } else if is_same_origin(request) {
        Target::Edit
    } else {
        denied("a write must come from the dashboard's own page, at an IP address or localhost")
    }
}

fn is_same_origin<B>(request: &Request<B>) -> bool {
    let [origin, host] = [header::ORIGIN, header::HOST]
        .map(|name| request.headers().get(name).map(|value| value.as_bytes()));
    let origin = origin.and_then(|origin| origin.strip_prefix(b"http://"));
    origin.is_some() && origin == host && routes::has_local_host(request)
}

async fn read_body(body: Incoming) -> Result<Bytes, ViewError> {
    let reading = Limited::new(body, BODY_BYTES_MAX).collect();
    match tokio::time::timeout(BODY_TIMEOUT, reading).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        _ => Err(ViewError::Invalid(
            "the request is too large or incomplete; use `skein put` for a large value".to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status of the response, or `None` for a query.
    fn status(path: &str) -> Option<u16> {
        match route(&Request::get(path).body(()).unwrap(), "secret") {
            Target::Dashboard(Route::Respond(response)) => Some(response.status().as_u16()),
            _ => None,
        }
    }

    #[test]
    fn a_write_needs_the_token_and_the_same_origin() {
        for (token, host, origin, is_allowed) in [
            ("secret", "127.0.0.1:80", "http://127.0.0.1:80", true),
            ("wrong", "127.0.0.1:80", "http://127.0.0.1:80", false),
            ("secret", "127.0.0.1:80", "http://127.0.0.1:81", false),
            ("secret", "127.0.0.1:80", "null", false),
            ("secret", "rebound.test", "http://rebound.test", false),
        ] {
            let request = Request::post(format!("/{token}/ui/api/edit"))
                .header(header::HOST, host)
                .header(header::ORIGIN, origin);
            let target = route(&request.body(()).unwrap(), "secret");
            assert_eq!(matches!(target, Target::Edit), is_allowed, "{origin}");
        }
    }

    #[test]
    fn nothing_is_served_without_the_token() {
        for path in [
            "/",
            "*",
            "/ui/",
            "/ui/api/config",
            "/ui/assets/access.js",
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
