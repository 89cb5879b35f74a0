//! The `Service` kind: a workload that has an identity, and that other services call by name.
//!
//! A call is two proxy hops, so a Service compiles to two clusters. The *outbound* one holds the
//! registered instances of the whole mesh, and the *local* one those of the receiving node.

pub(crate) mod caller;
pub(crate) mod static_instance;
pub(crate) mod user;

use std::collections::BTreeMap;
use std::sync::Arc;

use model::NodeName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind};
use crate::kind::cluster::endpoint::{DiscoveryTarget, EndpointLookup};
use crate::kind::cluster::instance::{ServiceProtocol, ServiceTarget};
use crate::kind::cluster::{Cluster, ClusterSpec};
use crate::kind::context::CompileContext;
use crate::kind::defaults::CompiledDefaults;
use crate::kind::dependency::{Claim, Dependency};
use crate::kind::resource::Metadata;
use crate::policy::balance::{Balance, SlowStartSpec};
use crate::policy::health_check::{CheckedCluster, HealthCheck, HealthCheckSpec};
use crate::policy::limits::LimitsSpec;
use crate::policy::outlier::OutlierSpec;
use crate::policy::retry::compiled::RetryPolicy;
use crate::policy::subset::{SubsetFallback, Subsets, SubsetsSpec};
use crate::policy::upgrade::Upgrades;
use crate::policy::upstream_http::UpstreamHttp;
use crate::validation::Validator;
use crate::value::http::UpgradeName;
use crate::value::is_default;
use crate::value::labels::Labels;
use crate::value::name::ResourceName;
use crate::value::selector::NodeSelector;
use crate::value::service_host::{hosts_of, is_dns_label};
use crate::value::units::Time;
use caller::EDGE;
use static_instance::{StaticInstance, StaticInstanceSpec};
use user::UnixUser;

const DEFAULT_PORT: u16 = 80;
/// Each port is a listening socket on every node.
const PORTS_MAX: usize = 16;
/// The local cluster takes the calls of all nodes, each of which has applied `limits` already.
const LOCAL_LIMIT: u32 = 65_536;

/// A workload that other services call as `NAME.skein`, or as `NAME.NAMESPACE.skein`, over mutual
/// TLS. Every node can call it; its `nodes` are the nodes that may run it. The name and the
/// namespace must be lower-case DNS labels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("x-since" = "0.2"))]
pub struct ServiceSpec {
    /// What the instances speak. Callers of an HTTP service can use either HTTP version.
    ///
    /// Default: `http`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: ServiceProtocolSpec,
    /// The ports that callers dial on the service's address; at most 16. All lead to the same
    /// instances, whichever port those listen on. Required for `tcp`.
    ///
    /// Default: `[80]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// The Unix user that may run the service, by name or uid. Root always may.
    ///
    /// Default: the user that the node runs as.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UnixUser>,
    /// Instances that run without `skein run`; at most 1000.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<StaticInstanceSpec>,
    /// The active health check. The node that runs an instance checks it, and shares the result
    /// with the mesh.
    ///
    /// Default: `{ tcp: true }`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<Box<HealthCheckSpec>>,
    /// The allowed HTTP upgrades of calls from other services, unless their route lists its own.
    ///
    /// Default: `[websocket]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrades: Option<Vec<UpgradeName>>,
    /// The load balancing policy.
    ///
    /// Default: `least_request`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub balance: Balance,
    /// Circuit breaker limits, per calling node.
    ///
    /// Default: `{}`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: LimitsSpec,
    /// The timeout for connecting to an instance's node, and from there to the instance.
    ///
    /// Default: `connect_timeout` of Defaults (`5s`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect_timeout: Option<Time>,
    /// A pooled connection that has been idle this long is not reused.
    ///
    /// Default: `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<Time>,
    /// When fewer than this percentage of the instances are healthy, all instances are used. 0
    /// disables panic mode.
    ///
    /// Default: `0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub panic_threshold: Option<u8>,
    /// For `round_robin` and `least_request`: ramps up the traffic to new and recovered instances.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_start: Option<SlowStartSpec>,
    /// Outlier detection: temporarily ejects instances that return errors.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outlier: Option<Box<OutlierSpec>>,
    /// Subsets by several labels at once, and the fallback for an empty subset. A route can always
    /// select instances by one label.
    ///
    /// Default: a subset for each label, without a fallback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subsets: Option<SubsetsSpec>,
    /// Prefers instances in the caller's zone while enough of them are healthy.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefer_zone: Option<bool>,
}

/// What the instances of a Service speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ServiceProtocolSpec {
    /// HTTP/1.1.
    #[default]
    Http,
    /// HTTP/2 with prior knowledge (h2c).
    Http2,
    /// The same as `http2`.
    Grpc,
    /// Any TCP protocol. Routes, and rules on methods and paths, do not apply.
    Tcp,
}

impl ServiceProtocolSpec {
    /// The protocol, without the synonym.
    pub fn compile(self) -> ServiceProtocol {
        match self {
            Self::Http => ServiceProtocol::Http,
            Self::Http2 | Self::Grpc => ServiceProtocol::Http2,
            Self::Tcp => ServiceProtocol::Tcp,
        }
    }
}

impl ResourceKind for ServiceSpec {
    const KIND: Kind = Kind::Service;
    type Compiled = Service;

    fn validate(&self, metadata: &Metadata, at: Validator<'_>) {
        validate_name(metadata, at);
        let at_ports = at.field("ports");
        at_ports.reject_if(
            self.is_tcp() && self.ports.is_empty(),
            "a tcp Service has no default port; list the ports that callers dial, such as [5432]",
        );
        at_ports.max_entries(self.ports.len(), PORTS_MAX, "remove some");
        at_ports.unique(&self.ports);
        for (index, port) in self.ports.iter().enumerate() {
            at_ports.item(index).in_range(Some(*port), 1..=u16::MAX);
        }
        let nodes = metadata.nodes.as_ref();
        StaticInstanceSpec::validate_all(&self.instances, nodes, at.field("instances"));
        if let Some(probe) = &self.probe {
            let at = at.field("probe");
            probe.validate(at);
            at.field("hold_new_endpoints").reject_if(
                probe.hold_new_endpoints.is_some(),
                "an instance never gets calls before it passes a check; remove this field",
            );
        }
        if let Some(upgrades) = &self.upgrades {
            let at = at.field("upgrades");
            at.unique(upgrades);
            at.reject_if(self.is_tcp(), "applies only to HTTP services; remove it");
            at.reject_if(
                Upgrades::new(upgrades).connect(),
                "CONNECT would bypass rules on methods and paths; use a Service with `protocol: \
                 tcp`",
            );
        }
        self.outbound_spec().validate_settings(at);
    }

    fn references(&self, _: &Arc<str>) -> Vec<Dependency<'_>> {
        Vec::new()
    }

    fn claims(&self) -> Vec<Claim<'_>> {
        StaticInstanceSpec::claims(&self.instances)
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<Service> {
        let (name, metadata) = (context.resource.name(), &context.resource.metadata);
        let local = self.compile_local(context)?;
        let checked = CheckedCluster {
            http: local.http,
            tls_spec: None,
            tls: None,
            proxy_protocol: None,
            is_shared: false,
        };
        // A check that names no type connects.
        let probe = self.probe.as_deref().cloned().unwrap_or_default();
        let defaults = CompiledDefaults::from_outputs(context.outputs);
        Some(Service {
            name,
            protocol: self.protocol.compile(),
            ports: match &*self.ports {
                [] => [DEFAULT_PORT].into(),
                ports => ports.into(),
            },
            labels: Labels::from(&metadata.labels),
            nodes: metadata.nodes.clone(),
            user: self.user.clone(),
            instances: self.instances.iter().map(|it| it.compile()).collect(),
            probe: probe.compile(checked, context)?,
            upgrades: (self.upgrades.as_deref()).map_or_else(Upgrades::websocket, Upgrades::new),
            retry: defaults.inherited.retry.clone(),
            outbound: Arc::new(self.compile_outbound(context)?),
            local: Arc::new(local),
        })
    }
}

impl ServiceSpec {
    pub(crate) fn is_tcp(&self) -> bool {
        self.protocol == ServiceProtocolSpec::Tcp
    }

    /// The settings that a Service shares with a Cluster. They have the same field names.
    fn outbound_spec(&self) -> ClusterSpec {
        let Self {
            protocol: _,
            ports: _,
            user: _,
            instances: _,
            probe: _,
            upgrades: _,
            balance,
            limits,
            connect_timeout,
            idle_timeout,
            panic_threshold,
            slow_start,
            outlier,
            subsets,
            prefer_zone,
        } = self;
        ClusterSpec {
            http: UpstreamHttp::H2,
            balance: *balance,
            limits: limits.clone(),
            connect_timeout: *connect_timeout,
            idle_timeout: *idle_timeout,
            // In panic mode, calls would go to nodes that are known to be down.
            panic_threshold: Some(panic_threshold.unwrap_or(0)),
            slow_start: slow_start.clone(),
            outlier: outlier.clone(),
            subsets: subsets.clone(),
            prefer_zone: prefer_zone.unwrap_or(true),
            ..ClusterSpec::default()
        }
    }

    fn compile_outbound(&self, context: &CompileContext<'_>) -> Option<Cluster> {
        let name = context.resource.name();
        let origin = DiscoveryTarget::Service(name.clone());
        let mut cluster = compile_cluster(&self.outbound_spec(), "service", origin, context)?;
        // Discovery adds a key for each label of the instances.
        cluster.subsets.get_or_insert_with(|| Subsets {
            keys: Box::default(),
            fallback: SubsetFallback::None,
        });
        let protocol = self.protocol.compile();
        cluster.service = Some(ServiceTarget { name, protocol });
        Some(cluster)
    }

    fn compile_local(&self, context: &CompileContext<'_>) -> Option<Cluster> {
        let at_least = |limit: Option<u32>| Some(limit.unwrap_or(0).max(LOCAL_LIMIT));
        let spec = ClusterSpec {
            http: match self.protocol.compile() {
                ServiceProtocol::Http2 => UpstreamHttp::H2,
                ServiceProtocol::Http | ServiceProtocol::Tcp => UpstreamHttp::H1,
            },
            limits: LimitsSpec {
                connections: at_least(self.limits.requests),
                pending: at_least(self.limits.requests),
                requests: at_least(self.limits.requests),
                tunnels: at_least(self.limits.tunnels),
                ..LimitsSpec::default()
            },
            connect_timeout: self.connect_timeout,
            idle_timeout: self.idle_timeout,
            ..ClusterSpec::default()
        };
        let origin = DiscoveryTarget::LocalInstances(context.resource.name());
        compile_cluster(&spec, "local", origin, context)
    }
}

/// Compiles one of a Service's clusters as `ROLE:NAME`. No resource can have a colon in its name.
fn compile_cluster(
    spec: &ClusterSpec,
    role: &str,
    origin: DiscoveryTarget,
    context: &CompileContext<'_>,
) -> Option<Cluster> {
    let mut cluster = spec.compile(context)?;
    cluster.name.name = format!("{role}:{}", cluster.name.name).into();
    cluster.key = format!("{}/{}", cluster.name.namespace, cluster.name.name).into();
    cluster.lookups = [EndpointLookup::unmodified(origin)].into();
    Some(cluster)
}

fn validate_name(metadata: &Metadata, at: Validator<'_>) {
    let name = metadata.name.as_str();
    // The first letter tells `to: { service: NAME }` from a weight.
    at.field("name").reject_if(
        !is_dns_label(name) || !name.starts_with(|first: char| first.is_ascii_lowercase()),
        "a Service's name is part of a host name; use lower-case letters, digits and `-`, starting \
         with a letter and not ending with `-`",
    );
    at.field("name").reject_if(
        name == EDGE,
        "`edge` is the identity of calls from listeners; use another name",
    );
    at.field("namespace").reject_if(
        !is_dns_label(metadata.namespace.as_str()),
        "a Service's namespace is part of a host name; use lower-case letters, digits and `-`, not \
         ending with `-`",
    );
}

/// A compiled Service.
#[derive(Debug)]
pub struct Service {
    /// The Service's name.
    pub name: ResourceName,
    /// What its instances speak.
    pub protocol: ServiceProtocol,
    /// The ports that callers dial on its address; at least one.
    pub ports: Box<[u16]>,
    /// The labels of the resource.
    pub labels: Labels,
    /// The nodes that may run it; `None` allows all.
    pub nodes: Option<NodeSelector>,
    /// The user that may run it besides root; `None` for the user that the node runs as.
    pub user: Option<UnixUser>,
    /// The static instances on all nodes.
    pub instances: Box<[StaticInstance]>,
    /// The check that a node runs on its own instances.
    pub probe: HealthCheck,
    /// The upgrades of the default route.
    pub upgrades: Upgrades,
    /// The retry policy of the default route.
    pub retry: Arc<RetryPolicy>,
    /// The registered instances, reached through their nodes' service ports.
    pub outbound: Arc<Cluster>,
    /// This node's instances, by their real addresses.
    pub local: Arc<Cluster>,
}

impl Service {
    /// The shortest host name, such as `api.skein`.
    pub fn host(&self) -> String {
        hosts_of(&self.name).next().unwrap_or_default()
    }

    /// Whether the node with this name and these labels may run the Service.
    pub fn allows_node(&self, node: &NodeName, labels: &BTreeMap<String, String>) -> bool {
        let nodes = self.nodes.as_ref();
        nodes.is_none_or(|nodes| nodes.matches(node, labels))
    }

    /// The static instances that this node runs.
    pub fn static_instances_on<'a>(
        &'a self,
        node: &'a NodeName,
        labels: &BTreeMap<String, String>,
    ) -> impl Iterator<Item = &'a StaticInstance> + use<'a> {
        let is_allowed = self.allows_node(node, labels);
        let all = self.instances.iter();
        all.filter(move |it| is_allowed && it.node.as_ref().is_none_or(|own| own == node))
    }
}
