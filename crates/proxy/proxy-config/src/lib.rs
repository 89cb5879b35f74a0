//! The proxy's config: parsing, validation, linking and compilation, and the router that results.
//!
//! `proxy-syntax` reads YAML and JSON for this crate, and `proxy-inspect` analyses its results.
//!
//! The crate is pure: it uses no I/O, clock or randomness. The caller decides when a config is
//! applied. Each module imports only from those above it in this table:
//!
//! | module | contents |
//! |---|---|
//! | `value` | typed scalars: names, addresses, paths, durations, PEM |
//! | `validation` | the validator, and the checks that many fields share |
//! | `matching` | match conditions and the route index |
//! | `policy` | one module per feature: retries, TLS, health checks and so on |
//! | `kind` | one module per resource kind, and the trait that they implement |
//! | `pipeline` | parse, link and compile |
//! | [`decision`] | what happens to a request, for the proxy and for all that predicts it |
//! | [`migration`] | rewriting config that was stored under earlier defaults |
//! | [`initial_policy`] | the `KeyPolicy` that a new mesh starts with |
//! | `registration` | endpoints that register themselves in the store |
//! | [`access_log`], [`analysis`], [`authorization`], [`compiled`], [`resource`], [`secret`], [`settings`] | re-exports for other crates |

pub mod access_log;
pub mod analysis;
pub mod authorization;
pub mod compiled;
pub mod decision;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod initial_policy;
mod kind;
mod matching;
pub mod migration;
mod pipeline;
mod policy;
mod registration;
pub mod resource;
pub mod secret;
pub mod settings;
mod validation;
mod value;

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
pub use pipeline::compile::boundary::Boundary;
pub use pipeline::compile::warnings::{DnsNames, Environment, KnownNode};
pub use pipeline::compile::{Compiled, RESOURCES_MAX, Validated, compile, validate_config};
pub use pipeline::confinement::confinement_error;
pub use pipeline::diff::{ListenerDiff, diff};
pub use pipeline::parse::from_file::ReadFile;
pub use pipeline::parse::merge::{StoredValue, defined_ids};
pub use pipeline::parse::put::parse_put;
pub use pipeline::parse::{
    parse_canonical, parse_documents, parse_manifests, parse_sources, parse_value,
    parse_without_files,
};
pub use pipeline::schema::{JSON_SCHEMA, json_schema};
pub use pipeline::selection::{NodeClass, Selection, SelectorTerms};
pub use pipeline::set::{Change, ConfigSet};
pub use pipeline::since::newer_than;
pub use policy::headers::template::{HeaderTemplate, Variable};
pub use policy::headers::{HeaderChange, HeaderChanges};
pub use policy::rewrite::substitution::{RewriteError, TemplateText};
pub use registration::{
    REGISTRATION_BYTES_MAX, Registration, Registry, canonical_registration, check_registration,
    parse_registration_key, registration_key,
};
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
pub use value::pattern::{PathTemplate, Pattern, SearchPattern};
pub use value::pem::{CertificatePem, PrivateKey};
pub use value::server_name::ServerName;
pub use value::tls::{AlpnName, FilePath, Fingerprint, SubjectName, TrustedCa};
pub use value::units::{Size, Time, UnitError, parse_duration};
pub use value::url::HttpUrl;
