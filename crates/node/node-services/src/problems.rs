//! What keeps services from working on this node, for its metrics, its status and `skein doctor`.

use std::fmt;

use mesh_report::report::{Report, ReportRequest};
use node_mesh::reports::ReportPart;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::ConstGauge;
use proxy_config::Address;
use telemetry::Registry;
use tokio::sync::watch;

use crate::catalog::Catalog;
use crate::instances::{Entry, InstanceState, Phase, Table};
use crate::permission::Refusal;
use crate::sessions::{Origin, Sessions, open_port};
use crate::settings::LocalSettings;

/// The most problems in one report.
const REPORTED_MAX: usize = 16;

/// Reads the state of the node's parts on demand.
#[derive(Clone)]
pub struct Problems {
    pub has_builtin_ca: bool,
    pub catalog: Catalog,
    pub sessions: Sessions,
    pub settings: LocalSettings,
    pub(crate) table: watch::Receiver<Table>,
    pub dns: watch::Receiver<Option<String>>,
}

impl Problems {
    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(self.clone()));
        self.settings.register(registry);
    }

    /// What `skein docker` reports, such as wrong labels.
    pub fn of_containers(&self) -> Vec<String> {
        self.sessions.warnings().list(Origin::Watcher)
    }

    fn has_services(&self) -> bool {
        !self.catalog.config().services.is_empty()
    }

    /// The sockets that services need and that are not bound.
    fn sockets(&self) -> Vec<String> {
        if !self.has_services() {
            return Vec::new();
        }
        let listeners = self.catalog.listeners.borrow().clone();
        let errors = listeners.errors.iter().map(ToString::to_string);
        let dns = self.dns.borrow().clone();
        errors.chain(self.sessions.problem()).chain(dns).collect()
    }

    fn unregistered(&self) -> Vec<String> {
        let table = self.table.borrow();
        let entries = table.values().flat_map(|entries| entries.values());
        let failed = entries.filter_map(|entry| match &*entry.state.borrow() {
            InstanceState::Unregistered(reason) | InstanceState::StoreUnavailable(reason) => {
                Some(format!(
                    "the instance of {} at {} is not registered: {reason}",
                    entry.spec.service, entry.spec.address
                ))
            }
            _ => None,
        });
        failed.collect()
    }

    /// The sessions' warnings, and the static instances that are listed at a loopback address but
    /// listen on all.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = self.sessions.warnings().list(Origin::Node);
        for Entry { spec, .. } in self.table.borrow().values().flat_map(|it| it.values()) {
            let others = spec.other_ports.iter().map(|it| (&it.address, it.bound));
            for port in others.chain([(&spec.address, spec.bound)]) {
                if let (Address::Ip(listed), Some(bound)) = port
                    && listed.ip().is_loopback()
                    && let warning = open_port(&spec.service, (bound, listed.port()).into())
                    && !warnings.contains(&warning)
                {
                    warnings.push(warning);
                }
            }
        }
        warnings
    }

    fn count(&self, is_counted: impl Fn(Phase) -> bool) -> usize {
        let table = self.table.borrow();
        let entries = table.values().flat_map(|entries| entries.values());
        entries.filter(|entry| is_counted(entry.phase)).count()
    }
}

impl ReportPart for Problems {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        if request.events {
            report.events.extend(self.sessions.warnings().events());
        }
        if !request.certificates {
            return;
        }
        report.service_problems = match self.has_services() && !self.has_builtin_ca {
            true => vec![Refusal::NoCa.to_string()],
            false => [
                self.sockets(),
                self.unregistered(),
                self.settings.problems(),
                self.settings.instance_failures(),
                self.of_containers(),
                self.warnings(),
            ]
            .concat(),
        };
        report.service_problems.truncate(REPORTED_MAX);
    }
}

impl fmt::Debug for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Problems").finish_non_exhaustive()
    }
}

impl Collector for Problems {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut gauge = |name, help, value: usize| {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)
        };
        let help = "Service instances on this node";
        gauge("skein_service_instances", help, self.count(|_| true))?;
        let help = "Service instances on this node that fail their probe or have yet to pass it";
        let failing = self.count(|phase| matches!(phase, Phase::Starting | Phase::Unhealthy));
        gauge("skein_service_instances_unhealthy", help, failing)?;
        let help = "Service instances on this node whose registration has failed, and is being \
                    retried";
        let unregistered = self.unregistered().len();
        gauge("skein_service_instances_unregistered", help, unregistered)?;
        let help = "Services whose instances on this node cannot take their latest Settings, \
                    because a failure has stopped the restarts or a Secret cannot be opened";
        gauge(
            "skein_service_settings_blocked",
            help,
            self.settings.problems().len(),
        )?;
        let help = "Sockets for services that could not be bound; `skein doctor` names them";
        gauge("skein_service_socket_errors", help, self.sockets().len())
    }
}
