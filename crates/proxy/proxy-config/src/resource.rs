//! The types of resources as users write them and as the store holds them.
//!
//! This module only re-exports; each spec is defined next to its validation and compilation.

pub use crate::kind::cluster::ClusterSpec;
pub use crate::kind::cluster::endpoint::EndpointSpec;
pub use crate::kind::defaults::DefaultsSpec;
pub use crate::kind::key_policy::{KeyHistorySpec, KeyPolicySpec, KeyValues};
pub use crate::kind::listener::passthrough::{TlsMatchSpec, TlsRouteSpec};
pub use crate::kind::listener::{ListenerProtocol, ListenerSpec};
pub use crate::kind::plugin::PluginSpec;
pub use crate::kind::resource::{Metadata, RESOURCE_BYTES_MAX, Resource, ResourceId};
pub use crate::kind::rollout_policy::{
    LowTrafficAction, RolloutPolicySpec, StageSpec, ThresholdsSpec,
};
pub use crate::kind::secret::SecretSpec;
pub use crate::kind::service::ServiceSpec;
pub use crate::kind::service::keys::{KeysAccess, KeysPrefixSpec, KeysSpec};
pub use crate::kind::service::port::{NamedPortSpec, PortName, PortSpec, ServiceProtocolSpec};
pub use crate::kind::service::static_instance::StaticInstanceSpec;
pub use crate::kind::settings::checker::ValueChecker;
pub use crate::kind::settings::format::Format as ValueFormat;
pub use crate::kind::split::{Target, Targets};
pub use crate::kind::virtual_host::VirtualHostSpec;
pub use crate::kind::virtual_host::expect::Expectation;
pub use crate::kind::virtual_host::mirror::MirrorSpec;
pub use crate::kind::virtual_host::route::RouteSpec;
pub use crate::kind::{Kind, ParseKindError, Spec};
pub use crate::matching::parts::PartSpec;
pub use crate::matching::spec::{HeaderSpec, MatchSpec, QuerySpec};
pub use crate::policy::access_log::condition::{FlagCode, LogConditionSpec, LogConditions};
pub use crate::policy::access_log::fields::LogFields;
pub use crate::policy::access_log::format::LogFormat;
pub use crate::policy::access_log::path::LogPath;
pub use crate::policy::access_log::{AccessLogSpec, AccessLogsSpec};
pub use crate::policy::balance::SlowStartSpec;
pub use crate::policy::buffering::BufferingSpec;
pub use crate::policy::connections::{ConnectionKeepaliveSpec, ConnectionsSpec, TcpKeepaliveSpec};
pub use crate::policy::direct_response::RespondSpec;
pub use crate::policy::error_pages::{ErrorFileSpec, ErrorPageSpec};
pub use crate::policy::files::{CandidateSpec, FilesSpec, MaintenanceSpec};
pub use crate::policy::grant::GrantSpec;
pub use crate::policy::hash::{CookieName, CookieSpec, HashSpec, SameSite};
pub use crate::policy::headers::{HeaderEditsSpec, HeadersSpec};
pub use crate::policy::health_check::HealthCheckSpec;
pub use crate::policy::health_check::steps::ProbeStepSpec;
pub use crate::policy::limits::LimitsSpec;
pub use crate::policy::outlier::OutlierSpec;
pub use crate::policy::proxy_protocol::{ProxyProtocolFields, ProxyProtocolSpec};
pub use crate::policy::redirect::{RedirectSpec, Scheme};
pub use crate::policy::retry::{BackOffSpec, RetryCondition, RetrySpec};
pub use crate::policy::rewrite::response::ResponseRewriteSpec;
pub use crate::policy::rewrite::{RegexRewriteSpec, RewriteSpec};
pub use crate::policy::sticky::StickySpec;
pub use crate::policy::subset::{FallbackPolicy, SubsetsSpec};
pub use crate::policy::tls::acme_dns::{AcmeDnsSpec, Rfc2136Spec, TsigAlgorithm};
pub use crate::policy::tls::downstream::{
    ClientCertificateMode, ClientCertificateSpec, ListenerTlsFields, ListenerTlsSpec, TlsMode,
};
pub use crate::policy::tls::managed::{AcmeSpec, ExternalAccountSpec};
pub use crate::policy::tls::upstream::ClusterTlsSpec;
pub use crate::policy::tls::{CertificateFiles, CertificateSpec};
pub use crate::value::percent::Percent;
pub use crate::value::selector::NodeSelector;
