//! What can show that a change to a field does no harm.

use std::fmt;

/// How a change to a field is judged. A greater class is harder to exercise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// Neither clients nor upstreams can see it.
    NoEffect,
    /// The replay evaluates it for each sampled request or connection. In a stage, any request
    /// exercises it.
    Replayed,
    /// A staged node tests it without traffic.
    Checked(Check),
    /// Only this traffic exercises it, even if the replay predicts some of its failures.
    Traffic(Traffic),
}

/// What a staged node tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// The listener is open.
    Listeners,
    /// Its names get a valid certificate.
    Certificates,
    /// The root and the fallback are readable.
    Files,
    /// The endpoints accept connections.
    Endpoints,
    /// The probe selects suitable endpoints.
    Probes,
    /// A filter's provider responds, and accepts its credentials.
    Providers,
    /// The instances are healthy with their new Settings.
    Instances,
}

/// A kind of traffic, from the most common to the rarest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// Any request, connection or datagram.
    Requests,
    /// A listener's TLS handshakes.
    Handshakes,
    /// Responses with a 4xx or 5xx status.
    ErrorResponses,
    /// Requests that a filter or policy denies, or did deny.
    Denied,
    /// Attempts that an upstream, a provider or a plugin fails.
    Failures,
    /// Connections and sessions that stay open or idle for long.
    LongSessions,
    /// Enough load to reach a limit.
    PeakLoad,
    /// Copies of requests, whose responses are dropped.
    Mirrored,
    /// Requests whose response a browser checks against the CORS headers.
    CrossOrigin,
    /// Responses whose headers or body differ, although their status is the same.
    Content,
    /// gRPC and gRPC-Web calls.
    Grpc,
    /// Clients that use HTTP/3.
    Http3,
    /// Logins and logouts, as opposed to requests with a session.
    Logins,
    /// Orders of managed certificates.
    CertificateOrders,
    /// What an instance itself does: registering, and reaching the store or outside hosts.
    Workload,
    /// The field is not classified, so nothing is known to exercise it.
    Unknown,
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Listeners => "listeners",
            Self::Certificates => "certificates",
            Self::Files => "files",
            Self::Endpoints => "endpoints",
            Self::Probes => "probes",
            Self::Providers => "providers",
            Self::Instances => "instances",
        })
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Requests => "live traffic",
            Self::Handshakes => "TLS handshakes",
            Self::ErrorResponses => "error responses",
            Self::Denied => "denied requests",
            Self::Failures => "upstream failures",
            Self::LongSessions => "long-lived connections or sessions",
            Self::PeakLoad => "traffic at the limit",
            Self::Mirrored => "mirrored requests",
            Self::CrossOrigin => "cross-origin requests",
            Self::Content => "clients that check what they receive",
            Self::Grpc => "gRPC calls",
            Self::Http3 => "HTTP/3 clients",
            Self::Logins => "logins and logouts",
            Self::CertificateOrders => "certificate orders",
            Self::Workload => "the instances' own connections",
            Self::Unknown => "a manual test",
        })
    }
}
