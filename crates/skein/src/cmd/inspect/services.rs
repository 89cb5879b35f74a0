//! `skein services`: the services of the mesh, and the health of their instances.

use std::io::{self, Write};

use mesh_report::view::{InstanceHealth, Instances, ServiceInstances, ViewName};
use serde::Serialize;

use super::views::{ViewQuery, parse_limit, qualified, short_name};
use crate::client::session::{MeshCommand, Session};
use crate::error::CommandError;
use crate::output::table::Table;
use crate::output::{Output, Report};

/// List the services, or the instances of one
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein services
  skein services api
  skein services shop/cart -o json")]
pub(crate) struct ServicesCommand {
    /// List the instances of this service: NAME or NAMESPACE/NAME
    service: Option<String>,
    /// Maximum number of services
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = parse_limit())]
    limit: u32,
}

impl MeshCommand for ServicesCommand {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let lists_instances = self.service.is_some();
        let query = ViewQuery::new(ViewName::Instances)
            .with("service", self.service.map(|it| qualified(it, session)))
            .with("limit", Some(self.limit));
        let report = ServicesReport {
            view: query.send(session).await?,
            lists_instances,
        };
        output.show(&report)?;
        let omitted = report.view.omitted;
        if omitted > 0 {
            output.note(&format!("{omitted} more are not shown; raise --limit"));
        }
        Ok(())
    }
}

/// The result of `services`.
#[derive(Serialize)]
struct ServicesReport {
    #[serde(flatten)]
    view: Instances,
    #[serde(skip)]
    lists_instances: bool,
}

impl Report for ServicesReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        match self.lists_instances {
            true => instance_table(&self.view.services).write(out),
            false => service_table(&self.view.services).write(out),
        }
    }
}

fn service_table(services: &[ServiceInstances]) -> Table {
    let mut table = Table::new(&["SERVICE", "HOST", "PROTOCOL", "ADDRESS", "PORTS", "HEALTHY"]);
    for service in services {
        let instances = service.instances.iter();
        let healthy = instances.filter(|it| it.state == InstanceHealth::Healthy);
        table.row([
            short_name(&service.name).to_owned(),
            service.host.clone(),
            service.protocol.clone(),
            service.address.map(|it| it.to_string()).unwrap_or_default(),
            ports(service),
            format!("{}/{}", healthy.count(), service.instances.len()),
        ]);
    }
    table
}

/// The view lists the plain numbers first.
fn ports(service: &ServiceInstances) -> String {
    let plain = service
        .ports
        .len()
        .saturating_sub(service.named_ports.len());
    let plain = service.ports[..plain].iter().map(u16::to_string);
    Vec::from_iter(plain.chain(service.named_ports.iter().cloned())).join(",")
}

fn instance_table(services: &[ServiceInstances]) -> Table {
    let mut table = Table::new(&[
        "NODE", "ADDRESS", "ZONE", "STATE", "WEIGHT", "LABELS", "NAME", "PORTS",
    ]);
    for instance in services.iter().flat_map(|service| &service.instances) {
        let state = match instance.state {
            InstanceHealth::Healthy => "HEALTHY",
            InstanceHealth::Unhealthy => "UNHEALTHY",
            InstanceHealth::NodeDown => "NODE DOWN",
            InstanceHealth::Unknown => "UNKNOWN",
        };
        let labels = instance.labels.iter();
        let labels = labels.map(|(name, value)| format!("{name}={value}"));
        table.row([
            instance.node.clone(),
            instance.address.clone(),
            instance.zone.clone(),
            state.to_owned(),
            instance.weight.to_string(),
            Vec::from_iter(labels).join(","),
            instance.name.clone(),
            instance.ports.join(","),
        ]);
    }
    table
}
