//! The result of a check, in either protocol.

use std::borrow::Cow;

use bytes::Bytes;
use http::{StatusCode, header};
use http_head::HeaderList;
use proxy_config::filter::ext_authz::is_connection_header;

use super::edits::{HeaderEdit, RequestEdits};
use crate::api::reply::{Flag, Reply};

const PERMISSION_DENIED: u16 = 7;

/// The decision of a service.
#[derive(Debug)]
pub(super) enum Outcome {
    Allowed(Approval),
    Denied(Box<Reply>),
}

/// What a service changes about a request that it allows, and about its response.
#[derive(Debug, Default)]
pub(super) struct Approval {
    pub(super) request: RequestEdits,
    pub(super) response: Vec<HeaderEdit>,
}

/// Why a check has no decision.
#[derive(Debug)]
pub(super) struct Failure {
    /// For logs, not for the client.
    pub(super) cause: Cow<'static, str>,
    pub(super) may_fail_open: bool,
    /// The response that the service wants the client to get.
    pub(super) reply: Option<Box<Reply>>,
}

impl Failure {
    /// The service is unreachable, or reports that it cannot decide.
    pub(super) fn unavailable(cause: impl Into<Cow<'static, str>>) -> Self {
        Self {
            may_fail_open: true,
            ..Self::invalid(cause)
        }
    }

    /// The check or its response is unusable. This never fails open, because a client may be able
    /// to provoke it, and the response may have been a denial.
    pub(super) fn invalid(cause: impl Into<Cow<'static, str>>) -> Self {
        Self {
            cause: cause.into(),
            may_fail_open: false,
            reply: None,
        }
    }

    pub(super) fn into_reply(self, status: StatusCode) -> Box<Reply> {
        let Some(mut reply) = self.reply else {
            let message = "the authorization check failed";
            return Reply::reject(status, Flag::Failed, self.cause, message);
        };
        reply.flag = Some(Flag::Failed);
        reply.rule = self.cause;
        reply
    }
}

/// The reply that relays a service's denial to the client.
pub(super) fn denial(status: StatusCode, headers: &HeaderList, body: Bytes) -> Box<Reply> {
    let mut reply = Reply::new(status);
    for (name, value) in headers {
        // The proxy adds its own date and request id.
        let is_own = matches!(name.as_str(), "date" | "x-request-id");
        if !is_own && !is_connection_header(name.as_str()) {
            reply.headers.append(name, value);
        }
    }
    if !body.is_empty() && !reply.headers.contains_key(header::CONTENT_TYPE) {
        reply.headers.append(header::CONTENT_TYPE, "text/plain");
    }
    reply.body = body;
    // A redirect or a success maps to no gRPC status that reports a denial.
    reply.grpc_status = (status.as_u16() < 400).then_some(PERMISSION_DENIED);
    reply.flag = Some(Flag::DeniedExternally);
    reply.rule = format!("denied with status {}", status.as_u16()).into();
    reply
}
