//! What connections to endpoints, and of clients, are like, as written to as compiled.

use crate::compiled::{
    ClientSettings, ConnectionKeepalive, Connections, HttpOptions, TcpKeepalive, TunnelLimits,
};
use crate::resource::{
    ClusterSpec, ConnectionKeepaliveSpec, ConnectionsSpec, LimitsSpec, ListenerSpec,
    TcpKeepaliveSpec,
};
use crate::value::units::Time;

pub(crate) fn connections(spec: &ConnectionsSpec) -> Connections {
    let keepalive = |spec: &TcpKeepaliveSpec| TcpKeepalive {
        time: spec.keepalive_time.map(|time| time.0),
        interval: spec.keepalive_interval.map(|time| time.0),
        probes: spec.keepalive_probes,
    };
    Connections {
        max_requests: spec.max_requests_per_connection,
        max_duration: spec.max_connection_duration.map(|time| time.0),
        tcp_keepalive: spec.tcp_keepalive.as_ref().map(keepalive),
        keepalive: spec.connection_keepalive.as_ref().map(pings),
    }
}

pub(crate) fn http_options(spec: &ClusterSpec) -> HttpOptions {
    let default = HttpOptions::default();
    let (size, fields) = (spec.max_response_head_size, spec.max_response_headers);
    HttpOptions {
        preserve_header_case: spec.preserve_header_case,
        forward_expect: spec.forward_expect,
        max_head_bytes: size.map_or(default.max_head_bytes, |size| size.0 as usize),
        max_head_fields: fields.map_or(default.max_head_fields, |fields| fields as usize),
    }
}

/// A limit that is set protects the endpoints from everything, unless tunnels are given their own.
pub(crate) fn tunnels(spec: &LimitsSpec) -> TunnelLimits {
    let default = TunnelLimits::default();
    match spec.tunnels {
        Some(max) => TunnelLimits { max, ..default },
        None => TunnelLimits {
            max: (default.max).max(spec.connections.max(spec.requests).unwrap_or(0)),
            count_as_connections: spec.connections.is_some(),
            count_as_requests: spec.requests.is_some(),
        },
    }
}

fn pings(spec: &ConnectionKeepaliveSpec) -> ConnectionKeepalive {
    ConnectionKeepalive {
        interval: spec.interval.0,
        timeout: spec.timeout.0,
    }
}

/// What an http listener says of its clients.
pub(crate) fn clients(spec: &ListenerSpec) -> ClientSettings {
    let time = |given: Option<Time>| given.map(|time| time.0);
    ClientSettings {
        head_timeout: time(spec.head_timeout),
        idle_timeout: time(spec.idle_timeout),
        stream_idle_timeout: time(spec.stream_idle_timeout),
        request_timeout: time(spec.request_timeout),
        trusted_hops: spec.trusted_hops,
        escaped_slashes: spec.escaped_slashes,
        lenient_urls: spec.lenient_urls,
        keepalive: spec.connection_keepalive.as_deref().map(pings),
    }
}
