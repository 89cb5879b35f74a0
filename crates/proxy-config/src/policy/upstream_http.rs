//! How HTTP is spoken with a cluster's endpoints: the version, message options and tunnels.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::value::units::Size;

/// Which HTTP a cluster's endpoints are spoken to, whatever their clients speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpstreamHttp {
    /// HTTP/1.1: one request at a time on a connection.
    #[default]
    H1,
    /// HTTP/2, known beforehand: up to 100 requests at a time on a connection. gRPC needs it.
    H2,
    /// As an endpoint and Skein agree in the TLS handshake (ALPN): HTTP/2 if it speaks that, else
    /// HTTP/1.1. Needs `tls`.
    Auto,
}

impl UpstreamHttp {
    /// The word of the config.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::H1 => "h1",
            Self::H2 => "h2",
            Self::Auto => "auto",
        }
    }
}

/// How messages to and from a cluster's endpoints are treated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpOptions {
    /// Header names keep their case over HTTP/1.1.
    pub preserve_header_case: bool,
    /// The endpoint, not the proxy, responds to `BootstrapExpect`.
    pub forward_expect: bool,
    /// The largest response head.
    pub max_head_bytes: usize,
    /// The most header fields in a response.
    pub max_head_fields: usize,
}

impl Default for HttpOptions {
    fn default() -> Self {
        Self {
            preserve_header_case: false,
            forward_expect: false,
            max_head_bytes: 64 * 1024,
            max_head_fields: 1000,
        }
    }
}

impl fmt::Display for HttpOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (size, fields) = (Size(self.max_head_bytes as u64), self.max_head_fields);
        write!(f, "response heads of at most {size} and {fields} fields")?;
        if self.preserve_header_case {
            f.write_str("; header case is preserved")?;
        }
        if self.forward_expect {
            f.write_str("; Expect is forwarded")?;
        }
        Ok(())
    }
}

/// How upgraded connections and CONNECT tunnels count against a cluster's limits, per node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelLimits {
    /// The most tunnels, including those still being set up.
    pub max: u32,
    /// An established tunnel still counts against the connection limit.
    pub count_as_connections: bool,
    /// An established tunnel still counts against the request limit.
    pub count_as_requests: bool,
}

impl Default for TunnelLimits {
    fn default() -> Self {
        Self {
            max: 65_536,
            count_as_connections: false,
            count_as_requests: false,
        }
    }
}

impl fmt::Display for TunnelLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {} tunnels", self.max)?;
        f.write_str(match (self.count_as_connections, self.count_as_requests) {
            (true, true) => ", which count as connections and requests too",
            (true, false) => ", which count as connections too",
            (false, true) => ", which count as requests too",
            (false, false) => "",
        })
    }
}
