//! The proxy's config: parsing, validation, linking and compilation, and the router that results.
//!
//! The crate is pure: it uses no I/O, clock or randomness. The caller decides when a config is
//! applied. Each module imports only from those above it in this table:
//!
//! | module | contents |
//! |---|---|
//! | `diagnostic` | errors with a position and a remedy |
//! | `json_alias` | JSON fields that have two names |
//! | `value` | typed scalars: names, addresses, paths, durations, PEM |
//! | `syntax` | YAML and JSON to typed values, with source positions |
//! | `validation` | the validator, and the checks that many fields share |
//! | `matching` | match conditions and the route index |
//! | `policy` | one module per feature: retries, TLS, health checks and so on |
//! | `kind` | one module per resource kind, and the trait that they implement |
//! | `pipeline` | parse, link and compile |
//! | [`fields`] | the fields that a change touches, and what can judge each |
//! | `registration` | endpoints that register themselves in the store |
//! | `inspect` | `skein explain` and `skein graph` |
//! | [`access`] | the access that a change opens |
//! | [`access_log`], [`authorization`], [`compiled`], [`document`], [`resource`], [`secret`], [`settings`] | re-exports for other crates |

pub mod access;
pub mod access_log;
pub mod authorization;
pub mod compiled;
mod diagnostic;
pub mod document;
pub mod fields;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod inspect;
mod json_alias;
mod kind;
mod matching;
mod pipeline;
mod policy;
mod registration;
pub mod resource;
pub mod secret;
pub mod settings;
mod syntax;
mod validation;
mod value;

pub use diagnostic::{Diagnostic, Location};
pub use inspect::explain::filter::ExplainedFilter;
pub use inspect::explain::listener::{ExplainedClients, ExplainedListener};
pub use inspect::explain::live::{
    EndpointHealth, ExplainedEjection, HashInput, HashedEndpoint, LiveState, Verdict,
};
pub use inspect::explain::request::{ExplainRequest, ExplainRequestError};
pub use inspect::explain::route::ExplainedRoute;
pub use inspect::explain::service::ExplainedService;
pub use inspect::explain::target::{ExplainedEndpoint, ExplainedTarget};
pub use inspect::explain::{ExplainedHost, Explanation, TriedRoute, explain, explain_live};
pub use inspect::graph::{Graph, GraphEdge, GraphNode, GraphNodeKind, graph, graph_with};
pub use kind::cluster::discovery::ENDPOINTS_MAX;
pub use kind::filter;
pub use kind::plugin::module::{MODULE_BYTES_MAX, ModuleDigest, ModuleId};
pub use kind::resource::{RESOURCE_BYTES_MAX, Resource, ResourceId};
pub use kind::virtual_host::router::{RouteMatch, Router, VirtualHost};
pub use kind::{Kind, ParseKindError};
pub use matching::RequestView;
pub use matching::conditions::{Conditions, Mismatch, PathCondition};
pub use matching::headers::{Headers, TextHeaders, first_scheme};
pub use matching::value::{HeaderCondition, QueryCondition, ValueCondition};
pub use pipeline::compile::warnings::{DnsNames, Environment, KnownNode};
pub use pipeline::compile::{Compiled, RESOURCES_MAX, Validated, compile, validate_config};
pub use pipeline::diff::{ListenerDiff, diff};
pub use pipeline::parse::from_file::ReadFile;
pub use pipeline::parse::lenient::{decode_text, parse_put, parse_settings};
pub use pipeline::parse::{parse_documents, parse_manifests, parse_sources, parse_value};
pub use pipeline::schema::{JSON_SCHEMA, json_schema};
pub use pipeline::scope::{NodeSet, Reach, Scope, TrafficPart};
pub use pipeline::selection::{NodeClass, Selection, SelectorTerms};
pub use pipeline::set::{Change, ConfigSet};
pub use pipeline::since::{newer_addresses, newer_than};
pub use policy::headers::template::{HeaderTemplate, Variable};
pub use policy::headers::{ExplainedHeaders, HeaderChange, HeaderChanges};
pub use policy::retry::ExplainedRetry;
pub use policy::rewrite::substitution::{RewriteError, SearchPattern, TemplateText};
pub use policy::tls::upstream::ExplainedTls;
pub use registration::{
    REGISTRATION_BYTES_MAX, Registration, Registry, canonical_registration, check_registration,
    parse_registration_key, registration_key,
};
pub use syntax::locate::SourceMap;
pub use syntax::tree::INPUT_BYTES_MAX;
pub use value::ValueError;
pub use value::address::Address;
pub use value::bind::Bind;
pub use value::cluster_ref::{ClusterRef, implicit_endpoint};
pub use value::dns_name::DnsName;
pub use value::host::{Authority, Domain, HostError, normalize_host, split_host};
pub use value::http::{
    GrpcName, HeaderName, HeaderText, HealthCheckPath, HostPort, Method, PathText, UpgradeName,
    is_lookalike_of,
};
pub use value::name::{DEFAULT_NAMESPACE, Name, Reference};
pub use value::network::{Network, NetworkSet};
pub use value::path::{EscapedSlashes, PathError, RequestPath, normalize_path};
pub use value::pattern::{PathTemplate, Pattern};
pub use value::pem::{CertificatePem, PrivateKey};
pub use value::server_name::ServerName;
pub use value::tls::{AlpnName, FilePath, Fingerprint, SubjectName, TrustedCa};
pub use value::units::{Size, Time, UnitError, parse_duration};
pub use value::url::HttpUrl;
