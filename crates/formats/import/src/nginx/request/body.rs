//! The limit and the buffering of a request's body.

use serde_json::{Value, json};

use super::Request;
use crate::finding::Impact::Behavior;
use crate::nginx::condition::Test;
use crate::nginx::locations::split;
use crate::nginx::syntax::{Directive, parse_size};
use crate::value::{size, without_defaults};

/// nginx's default `client_max_body_size`.
const BODY_BYTES: u64 = 1 << 20;
/// Half of the default `max_buffer_memory`, so that one upload cannot take all of it.
const REQUEST_BUFFER_BYTES_MAX: u64 = 128 << 20;
const RESPONSE_BUFFER_BYTES: u64 = 1 << 20;

impl Request<'_, '_> {
    pub(super) fn own_body_limit(&self) -> Option<u64> {
        let limit = self.state.scope.text("client_max_body_size");
        Some(limit.and_then(parse_size).unwrap_or(BODY_BYTES)).filter(|it| *it > 0)
    }

    /// nginx checks `Content-Length` whenever it has chosen a location by the path.
    pub(super) fn limit_length(&mut self) {
        let limits = [self.state.length_max, self.own_body_limit()];
        self.state.length_max = limits.into_iter().flatten().min();
    }

    /// A chunked body is counted only by the location that reads it.
    fn forwarded_body_limit(&mut self) -> Result<u64, String> {
        let (declared, chunked) = (self.state.length_max, self.own_body_limit());
        let has_length = Test::Part(
            "content-length".to_owned(),
            [self.cx.regex("^.+$", false)?].into(),
        );
        let is_declared = declared != chunked && (self.state.is_get || self.test(&has_length)?);
        Ok(if is_declared { declared } else { chunked }.unwrap_or(0))
    }

    /// In bytes; 0 for no limit.
    pub(super) fn body_limit(&mut self) -> Result<u64, String> {
        let scope = &self.state.scope;
        let Some(off) = scope
            .get("proxy_pass_request_body")
            .filter(|it| it.arg(0) != "on")
        else {
            return self.forwarded_body_limit();
        };
        // Recipes drop the body for the sake of the check, in a location that browsers reach too.
        let prefix = self.location().map_or("", |it| split(it).1);
        if !scope.0.iter().any(|it| checks_below(it, prefix)) {
            self.at = off;
            return Err("Skein cannot forward a request without its body".to_owned());
        }
        self.cx.report(
            off,
            Behavior,
            "a client's own request with a body gets a 413 here, instead of losing the body",
        );
        Ok(1)
    }

    /// `body_max` is 0 for no limit.
    pub(super) fn buffering(&mut self, body_max: u64) -> Value {
        let scope = &self.state.scope;
        // HTTP/1.0 has no chunks, so nginx buffers a chunked body whatever the setting.
        let streams = scope.text("proxy_request_buffering") == Some("off")
            && scope
                .text("proxy_http_version")
                .is_some_and(|it| it != "1.0");
        let fits = (1..=REQUEST_BUFFER_BYTES_MAX).contains(&body_max);
        let bytes = if fits {
            body_max
        } else {
            REQUEST_BUFFER_BYTES_MAX
        };
        if let Some(off) = scope.get("proxy_request_buffering").filter(|_| streams) {
            self.cx.report(
                off,
                Behavior,
                "a chunked body stays chunked even if it arrives at once",
            );
        }
        let is_large = !streams && bytes > BODY_BYTES;
        if is_large {
            let refusal = if fits {
                String::new()
            } else {
                format!("a 411 above {}, and ", size(bytes))
            };
            let consequence = format!(
                "a chunked upload gets {refusal}a 503 while `max_buffer_memory` is exhausted; if the application reads chunked bodies, set `buffering: {{ request: 0B }}`"
            );
            let limit = scope.get("client_max_body_size").unwrap_or(self.at);
            self.cx.report(limit, Behavior, &consequence);
        }
        without_defaults(json!({
            "request": (!streams).then(|| size(bytes)),
            "require_length": is_large,
            "response": (scope.text("proxy_buffering") != Some("off")).then(|| size(RESPONSE_BUFFER_BYTES)),
        }))
    }
}

/// Whether the block or one of its locations has an `auth_request` for a path with this prefix.
fn checks_below(block: &Directive, prefix: &str) -> bool {
    block
        .get("auth_request")
        .is_some_and(|it| it.arg(0).starts_with(prefix))
        || block.all("location").any(|it| checks_below(it, prefix))
}
