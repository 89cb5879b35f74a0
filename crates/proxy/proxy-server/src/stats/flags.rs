//! Response flags: why a request or connection ended abnormally. They use Envoy's codes where Envoy
//! has one.

use proxy_filters::Flag;

/// A response flag, as shown in the access log and in metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseFlag {
    /// No route matched.
    NoRoute,
    /// The route's cluster does not exist.
    NoCluster,
    /// The cluster has no usable endpoint.
    NoHealthyUpstream,
    /// Connecting to the upstream failed.
    UpstreamConnectFailure,
    /// A limit of the cluster was reached.
    UpstreamOverflow,
    /// The route's timeout expired.
    UpstreamTimeout,
    /// The route's `max_stream_duration` expired.
    StreamDuration,
    /// The upstream closed the connection.
    UpstreamTermination,
    /// The upstream reset the stream.
    UpstreamReset,
    /// The upstream's response is not valid HTTP.
    UpstreamProtocolError,
    /// The client disconnected.
    DownstreamTermination,
    /// The client reset its stream.
    DownstreamReset,
    /// The client's request is malformed or ambiguous.
    DownstreamProtocolError,
    /// A body stalled for longer than the idle timeout.
    StreamIdleTimeout,
    /// The request, its head or the TLS ClientHello did not arrive in time.
    RequestTimeout,
    /// The connection limit was reached.
    Overload,
    /// The listener closed and its drain timeout expired.
    DrainTimeout,
    /// The last attempt that the route allows failed. Accompanies the flag that names the failure.
    RetryLimitExceeded,
    /// A rate limit was exceeded.
    RateLimited,
    /// A filter found the request unauthenticated or not allowed.
    FilterDenied,
    /// An external authorization service denied the request.
    ExternalDenied,
    /// Fault injection aborted the request.
    FaultInjected,
    /// Fault injection delayed the request.
    DelayInjected,
    /// A filter, or a service that it needs, failed.
    FilterFailed,
    /// The proxy forwards to its own listener in a loop.
    LoopDetected,
}

impl From<Flag> for ResponseFlag {
    fn from(flag: Flag) -> Self {
        match flag {
            Flag::RateLimited => Self::RateLimited,
            Flag::Denied => Self::FilterDenied,
            Flag::DeniedExternally => Self::ExternalDenied,
            Flag::FaultInjected => Self::FaultInjected,
            Flag::Failed => Self::FilterFailed,
        }
    }
}

impl ResponseFlag {
    /// All flags, in the order of [`ResponseFlag::index`].
    pub(crate) const ALL: [Self; 25] = [
        Self::NoRoute,
        Self::NoCluster,
        Self::NoHealthyUpstream,
        Self::UpstreamConnectFailure,
        Self::UpstreamOverflow,
        Self::UpstreamTimeout,
        Self::StreamDuration,
        Self::UpstreamTermination,
        Self::UpstreamReset,
        Self::UpstreamProtocolError,
        Self::DownstreamTermination,
        Self::DownstreamReset,
        Self::DownstreamProtocolError,
        Self::StreamIdleTimeout,
        Self::RequestTimeout,
        Self::Overload,
        Self::DrainTimeout,
        Self::RetryLimitExceeded,
        Self::RateLimited,
        Self::FilterDenied,
        Self::ExternalDenied,
        Self::FaultInjected,
        Self::DelayInjected,
        Self::FilterFailed,
        Self::LoopDetected,
    ];

    /// The position in [`ResponseFlag::ALL`].
    pub(crate) fn index(self) -> usize {
        self as usize
    }

    /// Its bit in Envoy's attribute `response.flags`; 0 for one of Skein's own.
    pub(crate) fn envoy_bit(self) -> u64 {
        const BY_BIT: [&str; 29] = [
            "LH", "UH", "UT", "LR", "UR", "UF", "UC", "UO", "NR", "DI", "FI", "RL", "UAEX", "RLSE",
            "DC", "URX", "SI", "IH", "DPE", "UMSDR", "RFCF", "NFCF", "DT", "UPE", "NC", "OM", "DF",
            "DO", "DR",
        ];
        let bit = BY_BIT.iter().position(|code| *code == self.code());
        bit.map_or(0, |bit| 1 << bit)
    }

    /// Envoy's short code. `RT`, `LC`, `FD`, `FF` and `LD` are Skein's own; Envoy does not use them
    /// for anything else.
    pub(crate) fn code(self) -> &'static str {
        match self {
            Self::NoRoute => "NR",
            Self::NoCluster => "NC",
            Self::NoHealthyUpstream => "UH",
            Self::UpstreamConnectFailure => "UF",
            Self::UpstreamOverflow => "UO",
            Self::UpstreamTimeout => "UT",
            Self::StreamDuration => "UMSDR",
            Self::UpstreamTermination => "UC",
            Self::UpstreamReset => "UR",
            Self::UpstreamProtocolError => "UPE",
            Self::DownstreamTermination => "DC",
            Self::DownstreamReset => "DR",
            Self::DownstreamProtocolError => "DPE",
            Self::StreamIdleTimeout => "SI",
            Self::RequestTimeout => "RT",
            Self::Overload => "OM",
            Self::DrainTimeout => "LC",
            Self::RetryLimitExceeded => "URX",
            Self::RateLimited => "RL",
            Self::FilterDenied => "FD",
            Self::ExternalDenied => "UAEX",
            Self::FaultInjected => "FI",
            Self::DelayInjected => "DI",
            Self::FilterFailed => "FF",
            Self::LoopDetected => "LD",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flag_is_listed_at_its_index() {
        for (index, flag) in ResponseFlag::ALL.iter().enumerate() {
            assert_eq!(flag.index(), index);
        }
    }

    #[test]
    fn a_log_condition_can_name_every_flag() {
        let codes = ResponseFlag::ALL.map(ResponseFlag::code);
        assert_eq!(codes, proxy_config::access_log::RESPONSE_FLAGS);
    }

    #[test]
    fn operators_can_look_up_every_flag() {
        let page = include_str!("../../../../../docs/operate/access-logs.md");
        for flag in ResponseFlag::ALL {
            let row = format!("\n| `{}` |", flag.code());
            assert!(
                page.contains(&row),
                "docs/operate/access-logs.md lacks {flag:?}"
            );
        }
    }
}
