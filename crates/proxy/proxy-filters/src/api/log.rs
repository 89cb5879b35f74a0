//! What filters record about a request for the access log.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use http::HeaderName;
use proxy_config::filter::FilterId;
use proxy_config::filter::basic_auth::BasicAuth;

/// What filters record about one request.
#[derive(Debug, Clone, Default)]
pub struct FilterLog {
    /// The filter that sent the response. The proxy sets this.
    pub reply: Option<Verdict>,
    /// The first filter that let the request pass only because it is in dry-run mode or fails open.
    pub would_reject: Option<Verdict>,
    /// The authenticated user: a token's subject, a user name, or the name of an API key.
    pub user: Option<Arc<str>>,
    /// The header whose credentials identified `user`, if it was a header. It is not logged.
    pub user_header: Option<HeaderName>,
    /// The optional `basic_auth` filter that the request passed without credentials. It is not
    /// logged.
    pub optional_login: Option<Arc<BasicAuth>>,
    /// The query to log and trace instead of the received one, which holds credentials. With its
    /// `?`, or empty.
    pub redacted_query: Option<Box<str>>,
    /// The key in the last rate limit by a header or a claim, for the traffic sample.
    pub bucket: Option<BucketKey>,
    /// Whether the response allowed an origin before a `cors` filter did, for the traffic sample.
    pub had_cors_headers: Option<bool>,
    /// Fault injection delayed the request.
    pub was_delayed: bool,
    /// What plugins have set for the plugins after them. It is not logged.
    pub plugin_properties: PluginProperties,
    /// If a filter sets this, the proxy stores the response flags in it, as Envoy's bit vector: before
    /// a local reply passes through the filters, and before they are dropped.
    pub response_flags: Option<Arc<AtomicU64>>,
}

/// Stands in for the values that select a rate limit's bucket, which may be credentials.
#[derive(Debug, Clone, Copy)]
pub struct BucketKey {
    /// Identifies the limit's `by`.
    pub parts: u64,
    /// The hash of the values, keyed with the mesh's secret.
    pub key: u64,
}

/// The values of `proxy_set_property`, by their path.
pub type PluginProperties = BTreeMap<Vec<u8>, Vec<u8>>;

/// A filter and the rule behind its decision.
#[derive(Debug, Clone)]
pub struct Verdict {
    /// The filter.
    pub filter: Arc<FilterId>,
    /// The rule or reason; may be empty.
    pub rule: Cow<'static, str>,
}
