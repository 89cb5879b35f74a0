//! The filter interface, and the built-in filters.
//!
//! A filter lives at three levels:
//!
//! | level | type | holds |
//! |---|---|---|
//! | node | [`FilterFactory`] | what all workers share: rate limit buckets, keys, counters |
//! | worker | [`Filter`] | what needs no lock: caches, a plugin's instance |
//! | request | [`Filter::for_request`] | state between the hooks of one request, if there is any |
//!
//! Filters see a request only through [`Request`], so they know nothing about HTTP versions,
//! connections or retries. `proxy-server` runs them.

mod api;
mod api_key;
mod authorize;
mod basic_auth;
mod compress;
mod cors;
mod credentials;
mod discovery;
mod ext_authz;
mod facts;
mod fault;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod grpc_web;
mod headers;
mod jwks;
mod jwt;
mod key_counts;
mod node;
mod oidc;
mod password_checks;
mod permits;
pub mod predict;
mod providers;
mod rate_limit;
pub mod session_store;
pub mod shares;
#[doc(hidden)]
pub mod testing;
mod withheld;

use std::sync::Arc;

use proxy_config::filter::{FilterConfig, FilterKind};

pub use api::body::{BodyChunk, BodyFilter};
pub use api::factory::{ClusterClient, FilterFactory, StartError, WorkerContext};
pub use api::filter::{ConnectionDecision, Decision, Filter, LocalFuture, Response};
pub use api::log::{BucketKey, FilterLog, PluginProperties, Verdict};
pub use api::metrics::{Metric, MetricSink, MetricValue, Results};
pub use api::provider::{LoginProblem, Logins, ProviderError};
pub use api::reply::{Flag, Reply};
pub use api::request::{Claims, InvalidEdit, Request, RequestEdit};
pub use compress::negotiate::{choose_encoding, parse_weight};
pub use grpc_web::is_grpc_web_call;
pub use headers::list_items;
pub use jwks::KeySets;
pub use key_counts::{CountPermit, KeyCounts, client_network};
pub use node::{DialPolicy, NodeContext};
pub use oidc::remove_oidc_cookies;
pub use password_checks::PasswordChecks;
pub use providers::Provider;

/// Creates the node-wide state of a built-in filter. Returns `None` for a plugin. It may read
/// files, and runs outside any worker.
pub fn start(
    config: &FilterConfig,
    node: &NodeContext,
) -> Option<Result<Arc<dyn FilterFactory>, StartError>> {
    let id = &config.id;
    Some(match &config.kind {
        FilterKind::ApiKey(settings) => api_key::start(id, settings, node),
        FilterKind::Authorize(settings) => authorize::start(id, settings, node),
        FilterKind::BasicAuth(settings) => basic_auth::start(id, settings, node),
        FilterKind::Compress(settings) => compress::start(id, settings, node),
        FilterKind::Cors(settings) => cors::start(id, settings, node),
        FilterKind::ExtAuthz(settings) => ext_authz::start(id, settings, node),
        FilterKind::Fault(settings) => fault::start(id, settings, node),
        FilterKind::GrpcWeb(_) => Ok(grpc_web::start(node)),
        FilterKind::Jwt(settings) => jwt::start(id, settings, node),
        FilterKind::Oidc(settings) => oidc::start(id, settings, node),
        FilterKind::RateLimit(settings) => rate_limit::start(id, settings, node),
        FilterKind::Wasm(_) => return None,
    })
}
