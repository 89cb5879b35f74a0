//! The features that resources configure, one module per feature.
//!
//! Each module holds the feature's spec (the fields as written), the spec's `validate` and
//! `compile` methods, the compiled form that the proxy runs, and the text that `skein explain`
//! shows. Those methods destructure the spec without `..`, so a new field does not compile until it
//! is handled.
//!
//! The doc comments of a spec become the JSON Schema and `docs/reference/resources/`. The comment of an
//! optional field ends with a `Default:` paragraph.

pub(crate) mod access_log;
pub(crate) mod add_slash;
pub(crate) mod balance;
pub(crate) mod buffering;
pub(crate) mod client_connections;
pub(crate) mod connections;
pub(crate) mod default_authorization;
pub(crate) mod direct_response;
pub(crate) mod edition;
pub(crate) mod error_pages;
pub(crate) mod files;
pub(crate) mod forwarded;
pub(crate) mod grant;
pub(crate) mod hash;
pub(crate) mod headers;
pub(crate) mod health_check;
pub(crate) mod http2;
pub(crate) mod limits;
pub(crate) mod outlier;
pub(crate) mod proxy_protocol;
pub(crate) mod redirect;
pub(crate) mod retry;
pub(crate) mod rewrite;
pub(crate) mod sni_domains;
pub(crate) mod sticky;
pub(crate) mod subset;
pub(crate) mod telemetry;
pub(crate) mod tls;
pub(crate) mod tracing;
pub(crate) mod upgrade;
pub(crate) mod upstream_http;
