//! The xDS port's part of this node's report, and the metrics derived from it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use mesh_report::report::{Report, ReportRequest, XdsReport};
use mesh_report::view::{XdsClient, XdsNack};
use node_config::staging::record::unix_ms;
use node_mesh::reports::ReportPart;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::ConstGauge;
use xds_server::{ClientStatus, Nack, Server};

use crate::source::NodeSource;

/// The most clients in one report. The others are counted.
const CLIENTS_MAX: usize = 1000;

/// Reads the state of the port on demand.
#[derive(Clone)]
pub struct XdsPart {
    pub address: String,
    pub server: Server,
    pub source: Arc<NodeSource>,
}

impl XdsPart {
    /// `own` maps the xDS name of each of this node's listeners to its description.
    fn client(&self, status: ClientStatus, own: &BTreeMap<String, String>) -> XdsClient {
        let identity = status.identity.as_ref();
        let expires = identity.and_then(|it| self.source.expiries().get(it).copied());
        let nack = |nack: Nack| XdsNack {
            resource_type: nack.kind.as_str().to_owned(),
            config_revision: nack.revision.cast_unsigned(),
            message: nack.message,
        };
        XdsClient {
            kind: status.info.kind.as_str().to_owned(),
            id: status.info.id,
            identity: status.identity,
            expires_ms: expires.map(|seconds| seconds.saturating_mul(1000)),
            address: status.address.map(|it| it.to_string()).unwrap_or_default(),
            protocol: status.protocol.as_str().to_owned(),
            connected_ms: unix_ms(status.connected_at),
            config_revision: status.revision.map(i64::cast_unsigned),
            listeners: Some(status.listeners.len()),
            shared_listener: status
                .listeners
                .iter()
                .find_map(|it| own.get(&**it))
                .cloned(),
            nacks: status.nacks.into_iter().map(nack).collect(),
        }
    }
}

impl ReportPart for XdsPart {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        if !request.xds {
            return;
        }
        let mut clients = self.server.clients();
        clients.sort_by_key(|it| (it.nacks.is_empty(), it.is_synced));
        let connected = clients.len();
        let config = Arc::clone(&self.source.active.borrow().compiled.config);
        let own = BTreeMap::from_iter(config.listeners.iter().map(|(name, listener)| {
            let key = format!("{}/{}", name.namespace, name.name);
            (key, format!("{name} (port {})", listener.bind.port()))
        }));
        let listed = clients.into_iter().take(CLIENTS_MAX);
        let published = self.source.publisher.published.borrow();
        report.xds = Some(XdsReport {
            address: self.address.clone(),
            authentication: self.source.authentication.kind(),
            connected,
            clients: listed.map(|status| self.client(status, &own)).collect(),
            config_revision: Some(published.revision.0),
            unsupported: published.unsupported.clone(),
        });
    }
}

impl fmt::Debug for XdsPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("XdsPart").finish_non_exhaustive()
    }
}

impl Collector for XdsPart {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut gauge = |name, help, value: usize| {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)
        };
        let clients = self.server.clients();
        let rejecting = clients.iter().filter(|it| !it.nacks.is_empty()).count();
        let help = "Connected xDS clients that have rejected their newest config";
        gauge("skein_xds_clients_rejecting", help, rejecting)?;
        let published = self.source.publisher.published.borrow();
        let refusing = published.unsupported.iter().filter(|it| it.refuses).count();
        let help = "Unsupported settings that make connected xDS clients refuse traffic";
        gauge("skein_xds_refusing_settings", help, refusing)
    }
}
