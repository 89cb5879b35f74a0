//! Config of the proxy: raw text → typed resources → linked → compiled, and the router that
//! results.
//!
//! Pure: no I/O, no clock, no randomness. Never decides when a config comes into force.

pub mod compiled;
mod diagnostic;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod inspect;
mod kind;
mod matching;
mod pipeline;
mod policy;
mod registration;
pub mod resource;
mod syntax;
mod validation;
mod value;

pub use diagnostic::{Diagnostic, Location};
pub use inspect::explain::{
    EndpointHealth, ExplainRequest, ExplainRequestError, ExplainedClients, ExplainedEjection,
    ExplainedEndpoint, ExplainedHeaders, ExplainedHost, ExplainedListener, ExplainedRetry,
    ExplainedRoute, ExplainedTarget, ExplainedTls, Explanation, HashInput, HashedEndpoint,
    LiveState, TriedRoute, Verdict, explain, explain_live,
};
pub use inspect::graph::{Graph, GraphEdge, GraphNode, GraphNodeKind, graph, graph_with};
pub use kind::cluster::discovery::ENDPOINTS_MAX;
pub use kind::virtual_host::router::{
    Conditions, HeaderCondition, HeaderList, Headers, Mismatch, PathCondition, QueryCondition,
    RequestView, RouteMatch, Router, ValueCondition, VirtualHost, first_scheme,
};
pub use pipeline::compile::{Compiled, RESOURCES_MAX, Validated, compile, validate_config};
pub use pipeline::diff::{ListenerDiff, diff};
pub use pipeline::parse::{
    decode_text, parse_documents, parse_put, parse_settings, parse_sources, parse_value,
};
pub use pipeline::schema::json_schema;
pub use pipeline::set::{Change, ConfigSet};
pub use pipeline::since::newer_than;
pub use policy::headers::compiled::{HeaderChange, HeaderChanges, HeaderTemplate, Variable};
pub use policy::rewrite::{RewriteError, SearchPattern, TemplateText};
pub use policy::tls::compiled::Fingerprint;
pub use registration::{
    REGISTRATION_BYTES_MAX, Registration, Registry, canonical_registration, check_registration,
};
pub use resource::{Kind, ParseKindError, RESOURCE_BYTES_MAX, Resource, ResourceId};
pub use syntax::locate::SourceMap;
pub use syntax::tree::INPUT_BYTES_MAX;
pub use value::host::{Authority, Domain, HostError, normalize_host, split_host};
pub use value::path::{EscapedSlashes, PathError, RequestPath, normalize_path};
pub use value::pattern::{PathTemplate, Pattern};
pub use value::units::{Size, Time, UnitError, parse_duration};
pub use value::{
    Address, AlpnName, Bind, CertificatePem, DEFAULT_NAMESPACE, DnsName, FilePath, GrpcName,
    HeaderName, HeaderText, HealthCheckPath, HostPort, Method, Name, Network, PathText, PrivateKey,
    Reference, ServerName, SubjectName, TrustedCa, UpgradeName, ValueError,
};
