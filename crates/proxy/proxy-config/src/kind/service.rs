//! The `Service` kind: a workload that has an identity, and that other services call by name.
//!
//! A call is two proxy hops, so each port compiles to two clusters. The *outbound* one holds the
//! registered instances of the whole mesh, and the *local* one those of the receiving node.

pub(crate) mod caller;
mod clusters;
pub(crate) mod keys;
pub(crate) mod port;
pub(crate) mod static_instance;
pub(crate) mod user;

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{EgressRule, NodeName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind};
use crate::kind::cluster::Cluster;
use crate::kind::cluster::instance::ServiceProtocol;
use crate::kind::context::CompileContext;
use crate::kind::defaults::CompiledDefaults;
use crate::kind::dependency::{Claim, Dependency};
use crate::kind::resource::Metadata;
use crate::policy::balance::{Balance, SlowStartSpec};
use crate::policy::health_check::{CheckedCluster, HealthCheck, HealthCheckSpec};
use crate::policy::limits::LimitsSpec;
use crate::policy::outlier::OutlierSpec;
use crate::policy::retry::compiled::RetryPolicy;
use crate::policy::subset::SubsetsSpec;
use crate::policy::upgrade::Upgrades;
use crate::validation::Validator;
use crate::value::http::UpgradeName;
use crate::value::is_default;
use crate::value::labels::Labels;
use crate::value::name::{Name, ResourceName};
use crate::value::selector::NodeSelector;
use crate::value::service_host::{hosts_of, is_dns_label};
use crate::value::units::Time;
use caller::EDGE;
use keys::{KeysHome, KeysSpec};
use port::{DeclaredPort, PortRef, PortSpec, ServicePort, ServiceProtocolSpec};
use static_instance::{StaticInstance, StaticInstanceSpec};
use user::UnixUser;

/// The list travels to the holder of a workload in one message.
const EGRESS_RULES_MAX: usize = 200;

/// A workload that other services call as `NAME.skein`, or as `NAME.NAMESPACE.skein`, over mutual
/// TLS. Every node can call it; its `nodes` are the nodes that may run it. The name and the
/// namespace must be lower-case DNS labels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ServiceSpec {
    /// What the instances speak. Callers of an HTTP service can use either HTTP version.
    ///
    /// Default: `http`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: ServiceProtocolSpec,
    /// The ports that callers dial on the service's address; at most 16. Unnamed ports all lead to
    /// the instance's first port, and together are the default port. If every port has a name, the
    /// first is the default. Required for `tcp`.
    ///
    /// Default: `[80]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortSpec>,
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
    /// with the mesh. `{ tcp: false }` opens no connection: an instance is healthy while it listens.
    ///
    /// Default: `{ tcp: false }` for an isolated instance or a container, otherwise `{ tcp: true }`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<Box<HealthCheckSpec>>,
    /// The port that `probe` checks. The result applies to all ports.
    ///
    /// Default: the default port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe_port: Option<PortRef>,
    /// The hosts outside the mesh that isolated instances and containers may connect to; at most
    /// 200. An empty list allows none.
    ///
    /// Default: any host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Vec<EgressRule>>,
    /// Lets the service use keys through its node, over HTTP or with any etcd client, and without
    /// credentials. With `true`, it may read and write those below `/skein/keys/NAMESPACE/NAME/`.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keys: KeysSpec,
    /// The namespaces whose listeners and edge routes may call the Service, besides its own and
    /// `default`.
    ///
    /// Default: none if an Authorization covers the Service, otherwise all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edge_namespaces: Option<Vec<Name>>,
    /// The namespaces whose routes to the Service fail. Skein adds one that is removed from
    /// `edge_namespaces` while in use, and keeps it until it is listed there again.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub withdrawn_namespaces: Vec<Name>,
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
    /// Circuit breaker limits, per calling node. `requests` limits HTTP calls and `tunnels` TCP
    /// connections; `connections` counts the shared connections between nodes. Each port has its own.
    ///
    /// Default: `{}`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: LimitsSpec,
    /// The timeout for connecting to an instance's node, and from there to the instance.
    ///
    /// Default: `connect_timeout` of Defaults (`5s`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect_timeout: Option<Time>,
    /// When no instance is available, new calls wait until this long after the outage began. This
    /// bridges a restart of the only instance or of its node. `0s` fails them at once.
    ///
    /// Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_wait: Option<Time>,
    /// How long established connections and streams outlast a loss of contact between the caller's
    /// node and the instance's, 5s to 24h. New calls avoid such an instance within seconds.
    ///
    /// Default: `15m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_timeout: Option<Time>,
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
    /// Prefers instances in the caller's zone while any of them is healthy. With a
    /// `panic_threshold`, calls begin to spill over when fewer than 72 % are.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefer_zone: Option<bool>,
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
        PortSpec::validate_all(&self.ports, at_ports);
        at.field("probe_port").reject_if(
            self.find_port(self.probe_port.as_ref()).is_none(),
            "the Service has no such port; use one of its `ports`",
        );
        let egress = self.egress.as_deref().unwrap_or_default();
        at.field("egress")
            .max_entries(egress.len(), EGRESS_RULES_MAX, "use wildcards or networks");
        at.field("edge_namespaces")
            .unique(self.edge_namespaces.iter().flatten());
        self.keys.validate(at.field("keys"));
        let ports = self.declared_ports();
        let nodes = metadata.nodes.as_ref();
        StaticInstanceSpec::validate_all(&self.instances, nodes, &ports, at.field("instances"));
        if let Some(probe) = &self.probe {
            let at = at.field("probe");
            // Only a Service knows `tcp: false`.
            let mut active = probe.clone();
            active.tcp = probe.tcp.map(|_| true);
            active.validate(at);
            probe.validate_for_service(at);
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
        at.field("outage_timeout").reject_if(
            self.outage_timeout
                .is_some_and(|it| !(5..=86_400).contains(&it.0.as_secs())),
            "out of range; set 5s to 24h",
        );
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
        let declared = self.declared_ports();
        let compile = |(index, port)| self.compile_port(port, index == 0, context);
        let all_ports: Box<[_]> = declared
            .iter()
            .enumerate()
            .map(compile)
            .collect::<Option<_>>()?;
        let is_probed = |port: &ServicePort| {
            self.probe_port
                .as_ref()
                .is_none_or(|it| it.matches(port.as_called()))
        };
        let probe_port = all_ports.iter().position(is_probed)?;
        let checked = CheckedCluster {
            http: all_ports[probe_port].local.http,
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
            protocol: all_ports[0].protocol,
            ports: all_ports
                .iter()
                .flat_map(|it| &it.numbers)
                .copied()
                .collect(),
            labels: Labels::from(&metadata.labels),
            nodes: metadata.nodes.clone(),
            is_confined: metadata.is_marked_as_confined(),
            user: self.user.clone(),
            instances: self
                .instances
                .iter()
                .map(|it| it.compile(&declared))
                .collect(),
            probe: probe.compile(checked, context)?,
            upgrades: (self.upgrades.as_deref()).map_or_else(Upgrades::websocket, Upgrades::new),
            retry: defaults.inherited.retry.clone(),
            probe_mode: self.probe_mode(),
            probe_port,
            egress: self.egress.as_deref().map(Arc::from),
            keys: self.keys_home(&context.resource.name()),
            outbound: all_ports[0].outbound.clone(),
            local: all_ports[0].local.clone(),
            all_ports,
        })
    }
}

impl ServiceSpec {
    /// Whether no port takes HTTP.
    pub(crate) fn is_tcp(&self) -> bool {
        self.declared_ports().iter().all(DeclaredPort::is_tcp)
    }

    /// The keys of the Service with this name, if it has any.
    pub fn keys_home(&self, service: &ResourceName) -> Option<KeysHome> {
        self.keys.home(service)
    }

    /// At least one port, starting with the default one.
    pub fn declared_ports(&self) -> Vec<DeclaredPort> {
        PortSpec::declare(&self.ports, self.protocol)
    }

    /// The port that `wanted` refers to, or without one the default port.
    pub(crate) fn find_port(&self, wanted: Option<&PortRef>) -> Option<DeclaredPort> {
        let mut ports = self.declared_ports().into_iter();
        ports.find(|port| wanted.is_none_or(|it| it.matches(port.as_called())))
    }

    /// Whether both references, where `None` is the default port, name the same port.
    pub(crate) fn is_same_port(&self, a: Option<&PortRef>, b: Option<&PortRef>) -> bool {
        let numbers = |wanted| self.find_port(wanted).map(|port| port.numbers);
        numbers(a) == numbers(b)
    }

    fn probe_mode(&self) -> ProbeMode {
        match &self.probe {
            None => ProbeMode::Default,
            Some(probe) if probe.tcp == Some(false) => ProbeMode::Passive,
            Some(_) => ProbeMode::Active,
        }
    }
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

/// Whether a node connects to its instances to check them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeMode {
    /// The Service has no `probe`. The node connects unless the instance's holder watches it.
    Default,
    /// It runs the Service's `probe`.
    Active,
    /// It never connects.
    Passive,
}

/// A compiled Service.
#[derive(Debug)]
pub struct Service {
    /// The Service's name.
    pub name: ResourceName,
    /// What its instances speak on the default port.
    pub protocol: ServiceProtocol,
    /// The numbers of all its ports; at least one.
    pub ports: Box<[u16]>,
    /// Its ports, starting with the default one.
    pub all_ports: Box<[ServicePort]>,
    /// The labels of the resource.
    pub labels: Labels,
    /// The nodes that may run it; `None` allows all.
    pub nodes: Option<NodeSelector>,
    /// This node is an agent that does not get the Service's Secrets and keys, so it may not run it.
    pub is_confined: bool,
    /// The user that may run it besides root; `None` for the user that the node runs as.
    pub user: Option<UnixUser>,
    /// The static instances on all nodes.
    pub instances: Box<[StaticInstance]>,
    /// The check that a node runs on its own instances.
    pub probe: HealthCheck,
    /// Whether that check runs.
    pub probe_mode: ProbeMode,
    /// The index of the port that it checks.
    probe_port: usize,
    /// The outside hosts that its workloads may reach; `None` allows all.
    pub egress: Option<Arc<[EgressRule]>>,
    /// Its keys in the store, if it has any.
    pub keys: Option<KeysHome>,
    /// The upgrades of the default route.
    pub upgrades: Upgrades,
    /// The retry policy of the default route.
    pub retry: Arc<RetryPolicy>,
    /// The outbound cluster of the default port.
    pub outbound: Arc<Cluster>,
    /// The local cluster of the default port.
    pub local: Arc<Cluster>,
}

impl Service {
    /// The port of calls and routes that name none.
    pub fn default_port(&self) -> &ServicePort {
        &self.all_ports[0]
    }

    /// The port that callers reach by dialling `number`.
    pub fn port(&self, number: u16) -> Option<&ServicePort> {
        self.all_ports
            .iter()
            .find(|it| it.numbers.contains(&number))
    }

    /// The same on the proxy port, where any other number leads to the default port.
    pub fn port_or_default(&self, number: Option<u16>) -> &ServicePort {
        number
            .and_then(|it| self.port(it))
            .unwrap_or_else(|| self.default_port())
    }

    /// The port that `wanted` refers to, or without one the default port.
    pub fn find_port(&self, wanted: Option<&PortRef>) -> Option<&ServicePort> {
        let mut ports = self.all_ports.iter();
        ports.find(|port| wanted.is_none_or(|it| it.matches(port.as_called())))
    }

    /// The port that the probe checks.
    pub fn probed_port(&self) -> &ServicePort {
        &self.all_ports[self.probe_port]
    }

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
        // An instance that names a node which may not run it is listed, so that the node reports why.
        let is_here = move |it: &StaticInstance| match &it.node {
            Some(own) => own == node,
            None => !self.is_confined,
        };
        all.filter(move |it| is_allowed && is_here(it))
    }
}
