//! Maps requests below `/ui` to embedded files and view queries, and builds the responses.
//!
//! The admin port and `skein ui` share this. Every URL in the pages is relative, so the dashboard
//! also works below a path prefix.

use std::net::IpAddr;

use bytes::Bytes;
use http::header::{self, HeaderName, HeaderValue};
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode};
pub use mesh_report::view::ViewError;
use serde_json::json;

use crate::assets;
pub use crate::assets::{KEYS, STORE};

/// Allows only the dashboard's own files and API, and no strings in DOM sinks such as `innerHTML`.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'";
/// The client of the page for denied access cannot load a style sheet, so its style is inline.
const DENIED_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'";
const JSON: &str = "application/json";
/// The script that describes what the user may open. As embedded, it offers everything.
pub const ACCESS_SCRIPT: &str = "/ui/assets/access.js";

/// What to do with a request.
#[derive(Debug)]
pub enum Route {
    /// Send this response.
    Respond(Response<Bytes>),
    /// Run this query, and send [`view_response`] of its result.
    Query(ViewQuery),
}

/// A request for a view's JSON.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ViewQuery {
    /// The view, such as `overview`. It may be unknown.
    pub view: String,
    /// The decoded query string, in order.
    pub parameters: Vec<(String, String)>,
}

/// Whether `path` belongs to the dashboard.
pub fn serves(path: &str) -> bool {
    path == "/ui" || path.starts_with("/ui/")
}

/// Routes a request of a client that has access.
pub fn route(method: &Method, path: &str, query: Option<&str>) -> Route {
    if method != Method::GET && method != Method::HEAD {
        let message = "the dashboard is read-only; use GET";
        let mut response = error(StatusCode::METHOD_NOT_ALLOWED, message);
        set(&mut response, header::ALLOW, "GET, HEAD");
        return Route::Respond(response);
    }
    if path == "/ui" {
        let mut response = build(StatusCode::FOUND, assets::HTML, Bytes::new());
        set(&mut response, header::LOCATION, "ui/");
        return Route::Respond(response);
    }
    if let Some(view) = path.strip_prefix("/ui/api/") {
        let parameters = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
        return Route::Query(ViewQuery {
            view: view.to_owned(),
            parameters: parameters.into_owned().collect(),
        });
    }
    Route::Respond(match path.strip_prefix("/ui/").and_then(assets::find) {
        Some(asset) => build(StatusCode::OK, asset.content_type, asset.text.into()),
        None => error(StatusCode::NOT_FOUND, "no such page; start at /ui/"),
    })
}

/// Builds the response to a [`Route::Query`] from the view's JSON.
pub fn view_response(result: Result<Bytes, ViewError>) -> Response<Bytes> {
    match result {
        Ok(json) => build(StatusCode::OK, JSON, json),
        Err(ViewError::Invalid(message)) => error(StatusCode::BAD_REQUEST, &message),
        Err(ViewError::NotFound(message)) => error(StatusCode::NOT_FOUND, &message),
        Err(ViewError::Unavailable(message)) => error(StatusCode::SERVICE_UNAVAILABLE, &message),
    }
}

/// Builds the response for a value to save. A browser never displays it, whatever it holds.
pub fn download_response(value: Bytes) -> Response<Bytes> {
    let mut response = build(StatusCode::OK, "application/octet-stream", value);
    set(&mut response, header::CONTENT_DISPOSITION, "attachment");
    response
}

/// Builds the replacement of [`ACCESS_SCRIPT`]: the pages that the menu leaves out, and the
/// shortest prefix that the user may list.
pub fn access_response(denied_pages: &[&str], keys_root: &str) -> Response<Bytes> {
    let access = json!({ "denied_pages": denied_pages, "keys_root": keys_root });
    let script = format!("export const access = {access};\n");
    build(
        StatusCode::OK,
        "text/javascript; charset=utf-8",
        script.into(),
    )
}

/// Builds the admin port's response to a query for [`KEYS`] or [`STORE`].
pub fn needs_skein_ui() -> Response<Bytes> {
    let body = json!({
        "error": "the admin port does not serve keys; run `skein ui --keys`, which reads them with \
                  your login",
        "needs_skein_ui": true,
    });
    build(StatusCode::NOT_FOUND, JSON, body.to_string().into())
}

/// Builds the response for a client without access: `reason` as JSON for the API, otherwise a page
/// that explains how to get access.
pub fn denied(path: &str, reason: &str) -> Response<Bytes> {
    if path.contains("/ui/api/") {
        return error(StatusCode::FORBIDDEN, reason);
    }
    let reason = reason.replace('&', "&amp;").replace('<', "&lt;");
    let page = assets::DENIED.replace("REASON", &reason);
    let mut response = build(StatusCode::FORBIDDEN, assets::HTML, page.into());
    set(
        &mut response,
        header::CONTENT_SECURITY_POLICY,
        DENIED_POLICY,
    );
    response
}

/// Whether the request is addressed to an IP address or `localhost`. Any other name may belong to a
/// web site that has pointed it at loopback (DNS rebinding), to use the browser's access.
pub fn has_local_host<B>(request: &Request<B>) -> bool {
    let authority = request.uri().authority().cloned().or_else(|| {
        let host = request.headers().get(header::HOST)?;
        Authority::try_from(host.as_bytes()).ok()
    });
    authority.is_some_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok()
    })
}

fn error(status: StatusCode, message: &str) -> Response<Bytes> {
    build(status, JSON, json!({ "error": message }).to_string().into())
}

fn build(status: StatusCode, content_type: &'static str, body: Bytes) -> Response<Bytes> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    set(&mut response, header::CONTENT_TYPE, content_type);
    set(&mut response, header::CACHE_CONTROL, "no-store");
    set(&mut response, header::CONTENT_SECURITY_POLICY, POLICY);
    set(&mut response, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    // The URL of `skein ui` contains its token.
    set(&mut response, header::REFERRER_POLICY, "no-referrer");
    response
}

fn set(response: &mut Response<Bytes>, name: HeaderName, value: &'static str) {
    let value = HeaderValue::from_static(value);
    response.headers_mut().insert(name, value);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn respond(method: &Method, path: &str) -> Response<Bytes> {
        match route(method, path, None) {
            Route::Respond(response) => response,
            Route::Query(query) => panic!("{path} is the query {query:?}"),
        }
    }

    #[test]
    fn serves_pages_and_files_under_a_strict_policy() {
        for (path, content_type) in [
            ("/ui/", "text/html"),
            ("/ui/graph", "text/html"),
            ("/ui/assets/main.js", "text/javascript"),
            ("/ui/assets/css/theme.css", "text/css"),
            ("/ui/assets/icon.svg", "image/svg+xml"),
        ] {
            let response = respond(&Method::GET, path);
            assert_eq!(response.status(), 200, "{path}");
            let actual = response.headers()[header::CONTENT_TYPE].to_str().unwrap();
            assert!(actual.starts_with(content_type), "{path}: {actual}");
            assert_eq!(response.headers()[header::CONTENT_SECURITY_POLICY], POLICY);
        }
        let redirect = respond(&Method::GET, "/ui");
        assert_eq!(redirect.headers()[header::LOCATION], "ui/");
    }

    #[test]
    fn rejects_writes_and_unknown_paths() {
        assert_eq!(respond(&Method::POST, "/ui/api/overview").status(), 405);
        for path in ["/ui/graph/", "/ui/assets/../../Cargo.toml", "/ui/assets/"] {
            assert_eq!(respond(&Method::GET, path).status(), 404, "{path}");
        }
        assert!(serves("/ui") && serves("/ui/x") && !serves("/uix"));
    }

    #[test]
    fn decodes_repeated_parameters_in_order() {
        let query = Some("header=a%3A+b&header=%ff");
        let Route::Query(query) = route(&Method::GET, "/ui/api/explain", query) else {
            panic!("not a query");
        };
        assert_eq!(query.view, "explain");
        let header = |value: &str| ("header".to_owned(), value.to_owned());
        assert_eq!(query.parameters, [header("a: b"), header("\u{fffd}")]);
    }

    #[test]
    fn a_denied_browser_gets_a_page_and_a_denied_query_gets_json() {
        let page = String::from_utf8(denied("/ui/", "a <b>").into_body().into()).unwrap();
        assert!(page.contains("skein ui") && page.contains("a &lt;b>"));
        let query = denied("/ui/api/top", "no");
        assert_eq!(query.status(), 403);
        assert_eq!(query.into_body(), r#"{"error":"no"}"#);
    }

    #[test]
    fn only_addresses_and_localhost_are_local_hosts() {
        let is_local = |host: &str| {
            let request = Request::get("/ui/").header(header::HOST, host);
            has_local_host(&request.body(()).unwrap())
        };
        for host in ["127.0.0.1:9901", "[::1]:9901", "LocalHost", "10.0.0.1"] {
            assert!(is_local(host), "{host}");
        }
        for host in ["a.test:9901", "127.0.0.1.a.test", "localhost.a.test", ""] {
            assert!(!is_local(host), "{host}");
        }
        assert!(!has_local_host(&Request::new(())));
    }
}
