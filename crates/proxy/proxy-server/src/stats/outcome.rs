//! Classifies how a request or connection ended, for the node's reports.

use super::flags::ResponseFlag;
use super::signal::Signal;

/// The gRPC statuses that blame the server, as in OpenTelemetry's conventions: UNKNOWN,
/// DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and DATA_LOSS.
const GRPC_SERVER_ERRORS: [u16; 6] = [2, 4, 12, 13, 14, 15];

/// Whether a request or connection failed, and on which side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutcomeClass {
    Success,
    ClientError,
    Error,
}

/// How an HTTP request ended.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RequestEnd {
    /// 0 if no response was started.
    pub(crate) status: u16,
    pub(crate) grpc_status: Option<u16>,
    pub(crate) flag: Option<ResponseFlag>,
    pub(crate) is_tunnel: bool,
}

impl Signal {
    /// The signal of a request that did not become a tunnel.
    #[inline]
    pub(crate) fn of_response(class: OutcomeClass, status: u16, is_cut_short: bool) -> Self {
        match (class, status) {
            (_, 0) => Self::Abandoned,
            (_, ..400) if is_cut_short => Self::CutShort,
            (OutcomeClass::Success, 300..=303 | 305..) => Self::Redirect,
            (OutcomeClass::Success, _) => Self::Success,
            (OutcomeClass::ClientError, _) => Self::ClientError,
            (OutcomeClass::Error, _) => Self::Error,
        }
    }

    /// The signal of a connection or session that reached no endpoint.
    pub(crate) fn of_failed_connection(flag: ResponseFlag, is_service_call: bool) -> Self {
        match flag {
            ResponseFlag::FilterDenied if is_service_call => Self::RemoteDenial,
            ResponseFlag::UpstreamConnectFailure if is_service_call => Self::RemoteError,
            ResponseFlag::DownstreamTermination => Self::Abandoned,
            _ if blames_client(flag) => Self::ClientError,
            _ => Self::Error,
        }
    }

    /// The signal for the end of a TCP connection or tunnel, which was a success when it opened.
    pub(crate) fn of_close(flag: ResponseFlag) -> Option<Self> {
        matches!(
            flag,
            ResponseFlag::StreamIdleTimeout | ResponseFlag::StreamDuration
        )
        .then_some(Self::Expired)
    }
}

impl OutcomeClass {
    #[inline]
    pub(crate) fn of_request(end: RequestEnd) -> Self {
        match (end.status, end.grpc_status, end.flag) {
            // A malformed request can get a 501 or 505.
            (500.., _, Some(ResponseFlag::DownstreamProtocolError)) => Self::ClientError,
            // A filter that fails closed may respond with 403, as `ext_authz` does.
            (500.., ..) | (400.., _, Some(ResponseFlag::FilterFailed)) => Self::Error,
            // Without a status, the client has left.
            (0 | 400.., ..) => Self::ClientError,
            // A local 404 or 429 has a gRPC status that would blame the server.
            (_, Some(1..), Some(flag)) if blames_client(flag) => Self::ClientError,
            (_, Some(code), _) if GRPC_SERVER_ERRORS.contains(&code) => Self::Error,
            (_, Some(1..), _) => Self::ClientError,
            // Tunnels often end with a reset.
            (.., Some(flag)) if breaks_response(flag) && !end.is_tunnel => Self::Error,
            _ => Self::Success,
        }
    }

    /// The class of a connection or session that reached no endpoint.
    pub(crate) fn of_failed_connection(flag: ResponseFlag) -> Self {
        match blames_client(flag) {
            true => Self::ClientError,
            false => Self::Error,
        }
    }
}

fn blames_client(flag: ResponseFlag) -> bool {
    matches!(
        flag,
        ResponseFlag::NoRoute
            | ResponseFlag::DownstreamTermination
            | ResponseFlag::DownstreamReset
            | ResponseFlag::DownstreamProtocolError
            | ResponseFlag::RequestTimeout
            | ResponseFlag::RateLimited
            | ResponseFlag::FilterDenied
            | ResponseFlag::ExternalDenied
    )
}

/// Idle timeouts, drains and `max_stream_duration` also end a response early, but on purpose.
fn breaks_response(flag: ResponseFlag) -> bool {
    matches!(
        flag,
        ResponseFlag::UpstreamTermination
            | ResponseFlag::UpstreamReset
            | ResponseFlag::UpstreamProtocolError
            | ResponseFlag::UpstreamTimeout
            | ResponseFlag::FilterFailed
    )
}

#[cfg(test)]
mod tests {
    use OutcomeClass::{ClientError, Error, Success};
    use ResponseFlag::{
        DownstreamProtocolError, DownstreamTermination, RateLimited, UpstreamReset,
    };

    use super::*;

    #[test]
    fn requests_are_classified_by_the_side_that_failed() {
        for (status, grpc_status, flag, is_tunnel, expected) in [
            (200, None, None, false, Success),
            (304, None, None, false, Success),
            (404, None, None, false, ClientError),
            (503, None, None, false, Error),
            (403, None, Some(ResponseFlag::FilterFailed), false, Error),
            (
                403,
                None,
                Some(ResponseFlag::FilterDenied),
                false,
                ClientError,
            ),
            (505, None, Some(DownstreamProtocolError), false, ClientError),
            (0, None, Some(DownstreamTermination), false, ClientError),
            (200, None, Some(DownstreamTermination), false, Success),
            (200, None, Some(UpstreamReset), false, Error),
            (101, None, Some(UpstreamReset), true, Success),
            (200, Some(0), None, false, Success),
            (200, Some(5), None, false, ClientError),
            (200, Some(14), None, false, Error),
            (200, Some(14), Some(RateLimited), false, ClientError),
        ] {
            let end = RequestEnd {
                status,
                grpc_status,
                flag,
                is_tunnel,
            };
            assert_eq!(OutcomeClass::of_request(end), expected, "{end:?}");
        }
    }
}
