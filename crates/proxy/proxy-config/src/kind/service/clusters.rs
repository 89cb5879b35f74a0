//! Compiles the two clusters of each port of a Service.

use std::sync::Arc;
use std::time::Duration;

use super::ServiceSpec;
use super::port::{DeclaredPort, ServicePort};
use crate::kind::ResourceKind;
use crate::kind::cluster::endpoint::{DiscoveryTarget, EndpointLookup};
use crate::kind::cluster::instance::{ServiceProtocol, ServiceTarget};
use crate::kind::cluster::{Cluster, ClusterSpec};
use crate::kind::context::CompileContext;
use crate::policy::limits::{DefaultedLimits, LimitsSpec, SERVICE_LIMIT};
use crate::policy::subset::{SubsetFallback, Subsets};
use crate::policy::upstream_http::UpstreamHttp;
use crate::value::service_host::hosts_of;
use crate::value::units::Size;

const DEFAULT_INSTANCE_WAIT: Duration = Duration::from_secs(10);
const DEFAULT_OUTAGE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const RESPONSE_HEAD_MAX: Size = Size(1 << 20);

impl ServiceSpec {
    /// The clusters are named `ROLE:SERVICE` for the default port, and otherwise `ROLE:SERVICE:PORT`.
    /// No resource can have a colon in its name.
    pub(super) fn compile_port(
        &self,
        port: &DeclaredPort,
        is_default: bool,
        context: &CompileContext<'_>,
    ) -> Option<ServicePort> {
        let DeclaredPort {
            numbers,
            protocol,
            selector,
        } = port;
        let service = context.resource.name();
        let suffix = selector.name.as_ref().filter(|_| !is_default);
        let suffix = suffix.map(|name| format!(":{name}")).unwrap_or_default();
        let finish = |mut cluster: Cluster, role: &str, origin| {
            cluster.name.name = format!("{role}:{}{suffix}", service.name).into();
            cluster.key = format!("{}/{}", service.namespace, cluster.name.name).into();
            cluster.lookups = [EndpointLookup::unmodified(origin)].into();
            cluster.port = Some(selector.clone());
            Arc::new(cluster)
        };
        let number = selector.name.as_ref().map(|_| numbers[0]);
        let target = ServiceTarget {
            name: service.clone(),
            protocol: *protocol,
            port: number,
            outage_timeout: self
                .outage_timeout
                .map_or(DEFAULT_OUTAGE_TIMEOUT, |it| it.0),
            instance_wait: self.instance_wait.map_or(DEFAULT_INSTANCE_WAIT, |it| it.0),
        };
        let outbound = self.compile_outbound(target, context)?;
        let local = self.compile_local(*protocol, context)?;
        let mut host = hosts_of(&service).last()?;
        host.extend(number.map(|number| format!(":{number}")));
        Some(ServicePort {
            name: selector.name.clone(),
            numbers: numbers.clone(),
            protocol: *protocol,
            host: host.into(),
            selector: selector.clone(),
            outbound: finish(
                outbound,
                "service",
                DiscoveryTarget::Service(service.clone()),
            ),
            local: finish(
                local,
                "local",
                DiscoveryTarget::LocalInstances(service.clone()),
            ),
        })
    }

    /// The settings that a Service shares with a Cluster. They have the same field names.
    pub(super) fn outbound_spec(&self) -> ClusterSpec {
        let Self {
            protocol: _,
            ports: _,
            user: _,
            instances: _,
            probe: _,
            outage_timeout: _,
            instance_wait: _,
            probe_port: _,
            egress: _,
            edge_namespaces: _,
            withdrawn_namespaces: _,
            keys: _,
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
            http: Some(UpstreamHttp::H2),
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
            max_response_head_size: Some(RESPONSE_HEAD_MAX),
            ..ClusterSpec::default()
        }
    }

    fn compile_outbound(
        &self,
        target: ServiceTarget,
        context: &CompileContext<'_>,
    ) -> Option<Cluster> {
        let mut cluster = self.outbound_spec().compile(context)?;
        // Discovery adds a key for each label of the instances.
        cluster.subsets.get_or_insert_with(|| Subsets {
            keys: Box::default(),
            fallback: SubsetFallback::None,
        });
        cluster.service = Some(target);
        cluster.limits = self.limits.for_service();
        Some(cluster)
    }

    fn compile_local(
        &self,
        protocol: ServiceProtocol,
        context: &CompileContext<'_>,
    ) -> Option<Cluster> {
        // It takes the calls of all nodes, each of which has applied `limits` already.
        let at_least = |limit: Option<u32>| Some(limit.unwrap_or(0).max(SERVICE_LIMIT));
        let spec = ClusterSpec {
            http: Some(match protocol {
                ServiceProtocol::Http2 => UpstreamHttp::H2,
                ServiceProtocol::Http | ServiceProtocol::Tcp => UpstreamHttp::H1,
            }),
            limits: LimitsSpec {
                connections: at_least(self.limits.requests),
                pending: at_least(self.limits.requests),
                requests: at_least(self.limits.requests),
                tunnels: at_least(self.limits.tunnels),
                ..LimitsSpec::default()
            },
            connect_timeout: self.connect_timeout,
            idle_timeout: self.idle_timeout,
            max_response_head_size: Some(RESPONSE_HEAD_MAX),
            ..ClusterSpec::default()
        };
        let mut cluster = spec.compile(context)?;
        let is_unlimited = self.limits.requests.is_none() && self.limits.connections.is_none();
        cluster.limits.defaulted = DefaultedLimits {
            connections: is_unlimited,
            pending: is_unlimited,
            requests: is_unlimited,
            tunnels: self.limits.tunnels.is_none(),
        };
        Some(cluster)
    }
}
