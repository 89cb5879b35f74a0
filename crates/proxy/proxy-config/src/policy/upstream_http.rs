//! The upstream HTTP version, and options for upstream messages.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::value::units::Size;

/// The HTTP version used with a cluster's endpoints, independent of the client's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpstreamHttp {
    /// HTTP/1.1: one request at a time on a connection.
    #[default]
    H1,
    /// HTTP/2 with prior knowledge: many concurrent requests per connection. Required for gRPC.
    H2,
    /// Negotiated by ALPN: HTTP/2 if the endpoint supports it, otherwise HTTP/1.1. Requires `tls`.
    Auto,
}

impl UpstreamHttp {
    /// The keyword in the config.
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
    /// The endpoint, not the proxy, responds to `Expect`.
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

impl HttpOptions {
    /// These options with the cluster's limits on response heads, where it sets any.
    pub(crate) fn with_head_limits(self, size: Option<Size>, fields: Option<u32>) -> Self {
        Self {
            max_head_bytes: size.map_or(self.max_head_bytes, |size| size.0 as usize),
            max_head_fields: fields.map_or(self.max_head_fields, |fields| fields as usize),
            ..self
        }
    }
}
