//! The stage that advertises HTTP/3 (RFC 7838). Header edits come later, and can override it.

use http::header;
use proxy_filters::Response;

use super::stage::{Decision, Stage};
use crate::http::request::context::RequestContext;

/// Sets `Alt-Svc` while the listener's UDP socket is bound.
pub(super) struct AltSvc;

impl Stage for AltSvc {
    fn on_response<'a>(
        &'a self,
        context: &'a RequestContext<'_>,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        if let Some(value) = &context.connection.listener.active().alt_svc {
            // An upstream's own value names a port of the upstream.
            response.headers.insert(header::ALT_SVC, value);
        }
        Decision::Continue
    }
}
