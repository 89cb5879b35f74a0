//! A tour of the ABI. Every request is counted in a metric, and every response gets the header
//! `x-showcase`. The path selects what else happens:
//!
//! | path | feature |
//! |---|---|
//! | `/teapot` | a local reply and a log line |
//! | `/upper` | rewrites the request body in upper case |
//! | `/redact` | replaces `secret` in the response body |
//! | `/properties` | responds with properties of the request and its connection |
//! | `/private` | pauses the request for an HTTP call, then resumes or rejects it |
//! | `/count` | responds with a counter in shared data |
//! | `/ticks` | responds with the number of timer ticks |

use std::rc::Rc;
use std::time::Duration;

use proxy_wasm::hostcalls;
use proxy_wasm::traits::{Context, HttpContext};
use proxy_wasm::types::Action;

use crate::config::Config;
use crate::shared;

const AUTH_TIMEOUT: Duration = Duration::from_secs(5);

/// Properties whose values are text. The names are those of Envoy's attributes.
const TEXT_PROPERTIES: [&str; 8] = [
    "request.method",
    "request.scheme",
    "request.host",
    "request.path",
    "request.url_path",
    "request.query",
    "request.protocol",
    "source.address",
];

/// What all requests of a filter share.
pub(crate) struct Settings {
    pub(crate) config: Config,
    /// The id of the metric that counts requests.
    pub(crate) requests: u32,
}

/// The state of one request.
pub(crate) struct Tour {
    settings: Rc<Settings>,
    /// The path without its query.
    path: Vec<u8>,
}

impl Tour {
    pub(crate) fn new(settings: Rc<Settings>) -> Self {
        let path = Vec::new();
        Self { settings, path }
    }

    /// Sends a local reply instead of forwarding the request.
    fn reply(&self, status: u32, body: &str) -> Action {
        let headers = vec![("content-type", "text/plain")];
        self.send_http_response(status, headers, Some(body.as_bytes()));
        Action::Pause
    }

    fn properties(&self) -> String {
        let line = |name: &str| {
            let value = self.get_property(name.split('.').collect());
            let value = value.unwrap_or_default();
            format!("{name}={}\n", String::from_utf8_lossy(&value))
        };
        TEXT_PROPERTIES.map(line).concat()
    }

    /// Asks the auth cluster about `x-token`. `on_http_call_response` continues from here.
    fn authorize(&self) -> Action {
        let Some(cluster) = &self.settings.config.auth_cluster else {
            return self.reply(403, "denied\n");
        };
        let token = self.get_http_request_header_bytes("x-token");
        let token = String::from_utf8_lossy(token.as_deref().unwrap_or(b"none"));
        let headers = vec![
            (":method", "GET"),
            (":path", "/check"),
            (":authority", "auth"),
            ("x-token", &token),
        ];
        match self.dispatch_http_call(cluster, headers, None, Vec::new(), AUTH_TIMEOUT) {
            Ok(_) => Action::Pause,
            Err(_) => self.reply(503, "the auth cluster is unavailable\n"),
        }
    }
}

impl Context for Tour {
    /// Also called if the call failed or timed out, so anything but a 200 must deny the request.
    fn on_http_call_response(&mut self, _call: u32, headers: usize, body_size: usize, _: usize) {
        let status = (headers > 0).then(|| self.get_http_call_response_header(":status"));
        if status.flatten().as_deref() != Some("200") {
            self.reply(403, "denied\n");
            return;
        }
        let body = self.get_http_call_response_body(0, body_size);
        let user = body.as_deref().map(<[u8]>::trim_ascii);
        self.set_http_request_header_bytes("x-user", user);
        self.resume_http_request();
    }
}

impl HttpContext for Tour {
    fn on_http_request_headers(&mut self, _count: usize, _is_last: bool) -> Action {
        // Telemetry must not fail a request.
        let _ = hostcalls::increment_metric(self.settings.requests, 1);
        self.path = self
            .get_property(vec!["request", "url_path"])
            .unwrap_or_default();
        match &self.path[..] {
            b"/teapot" => {
                log::warn!("refusing to brew coffee");
                self.reply(418, "I'm a teapot\n")
            }
            b"/properties" => self.reply(200, &self.properties()),
            b"/private" => self.authorize(),
            b"/count" => {
                let visits = shared::increment(self, shared::VISITS);
                self.reply(200, &format!("{visits}\n"))
            }
            b"/ticks" => self.reply(200, &format!("{}\n", shared::read(self, shared::TICKS))),
            _ => Action::Continue,
        }
    }

    /// Edits each chunk as it passes. The length stays the same, so `content-length` can stay too.
    fn on_http_request_body(&mut self, size: usize, _is_last: bool) -> Action {
        if self.path == b"/upper"
            && let Some(chunk) = self.get_http_request_body(0, size)
        {
            self.set_http_request_body(0, size, &chunk.to_ascii_uppercase());
        }
        Action::Continue
    }

    fn on_http_response_headers(&mut self, _count: usize, _is_last: bool) -> Action {
        self.set_http_response_header("x-showcase", Some(&self.settings.config.tag));
        if self.path == b"/redact" {
            // The length will change, and the headers are sent before the body is edited.
            self.set_http_response_header("content-length", None);
        }
        Action::Continue
    }

    /// A word may span two chunks, so this pauses, which buffers the body, until it is complete.
    /// A response with trailers ends in `on_http_response_trailers` instead, and is not edited.
    fn on_http_response_body(&mut self, size: usize, is_last: bool) -> Action {
        if self.path != b"/redact" {
            return Action::Continue;
        }
        if !is_last {
            return Action::Pause;
        }
        if let Some(body) = self.get_http_response_body(0, size) {
            let redacted = String::from_utf8_lossy(&body).replace("secret", "[redacted]");
            self.set_http_response_body(0, size, redacted.as_bytes());
        }
        Action::Continue
    }
}
