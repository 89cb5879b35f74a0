//! The smallest useful plugin: it reads one request header and sets another.

use proxy_wasm::traits::{Context, HttpContext};
use proxy_wasm::types::Action;

/// Sends the upstream `x-greeted`, with the value of `x-name`, or else `anonymous`.
pub(crate) struct Greet;

impl Context for Greet {}

impl HttpContext for Greet {
    fn on_http_request_headers(&mut self, _count: usize, _is_last: bool) -> Action {
        // Use the `_bytes` methods for client input: a header value need not be UTF-8.
        let name = self.get_http_request_header_bytes("x-name");
        let name = name.as_deref().unwrap_or(b"anonymous");
        self.set_http_request_header_bytes("x-greeted", Some(name));
        Action::Continue
    }
}
