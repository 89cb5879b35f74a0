//! Why a request or connection ended as it did, in Envoy's words where it has one.
//!
//! Owns the list of response flags. Never decides which one applies.

/// A response flag, as log and metrics show it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseFlag {
    /// No route matched.
    NoRoute,
    /// The route's cluster does not exist.
    NoCluster,
    /// No endpoint can be used.
    NoHealthyUpstream,
    /// No connection could be made.
    UpstreamConnectFailure,
    /// A limit of the cluster is reached.
    UpstreamOverflow,
    /// The route's time is over.
    UpstreamTimeout,
    /// The route's `max_stream_duration` is over.
    StreamDuration,
    /// The upstream ended the connection.
    UpstreamTermination,
    /// The upstream reset the stream.
    UpstreamReset,
    /// The upstream's answer is no HTTP.
    UpstreamProtocolError,
    /// The client went away.
    DownstreamTermination,
    /// The client reset its stream.
    DownstreamReset,
    /// The client's request is no HTTP, or a suspicious one.
    DownstreamProtocolError,
    /// A body stood still for too long.
    StreamIdleTimeout,
    /// The client's request, its head or its first message of TLS did not arrive in time.
    RequestTimeout,
    /// There was no room for a connection.
    Overload,
    /// The listener closed and its drain time was over.
    DrainTimeout,
    /// The last try that the route allows failed, too. Beside the flag that says how.
    RetryLimitExceeded,
}

impl ResponseFlag {
    /// All flags, in the order of [`ResponseFlag::index`].
    pub(crate) const ALL: [Self; 18] = [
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
    ];

    /// Its place in [`ResponseFlag::ALL`].
    pub(crate) fn index(self) -> usize {
        self as usize
    }

    /// Envoy's abbreviation. `RT` and `LC` are our own, for what it has none for, and it means nothing else by them.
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
    fn operators_can_look_up_every_flag() {
        let page = include_str!("../../../../docs/operations.md");
        for flag in ResponseFlag::ALL {
            let row = format!("\n| `{}` |", flag.code());
            assert!(page.contains(&row), "docs/operations.md lacks {flag:?}");
        }
    }
}
