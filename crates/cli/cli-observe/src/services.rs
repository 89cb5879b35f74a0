//! `skein services`: the services of the mesh, and the health of their instances.

use std::io::{self, Write};

use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::{ViewQuery, note_missing_nodes, parse_limit, qualified, short_name};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter, age};
use mesh_report::report::SettingsState;
use mesh_report::view::{
    InstanceHealth, Instances, KeysState, ServiceInstances, ServiceKeys, SettingsRow, ViewName,
};
use serde::Serialize;

/// List the services, or the instances of one
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein services
  skein services api
  skein services shop/cart -o json")]
pub struct ServicesCommand {
    /// List the instances of this service: NAME or NAMESPACE/NAME
    service: Option<String>,
    /// Maximum number of services
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = parse_limit())]
    limit: u32,
}

impl MeshCommand for ServicesCommand {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let lists_instances = self.service.is_some();
        let service = self.service.map(|it| qualified(it, session));
        let query = || {
            ViewQuery::new(ViewName::Instances)
                .with("service", service.clone())
                .with("limit", Some(self.limit))
        };
        let mut view: Instances = query().send(session).await?;
        let mut instances = view.services.iter().flat_map(|it| &it.instances);
        let has_unhealthy = instances.any(|it| it.state == InstanceHealth::Unhealthy);
        // This query calls every node. An instance may run Settings that the server does not have.
        if lists_instances || has_unhealthy || has_settings(&view.services) {
            view = query().with("settings", Some(true)).send(session).await?;
        }
        let report = ServicesReport {
            view,
            lists_instances,
        };
        output.show(&report)?;
        note_missing_nodes(&report.view.origin, output);
        for row in report
            .view
            .services
            .iter()
            .flat_map(|it| it.holders.iter().flatten())
        {
            let failure = row.report.restart_failure.as_ref();
            let failure = failure.map(|it| format!("{} failed to restart: {it}", row.name()));
            let service = short_name(&row.report.service);
            for warning in [failure, row.exit_warning(), row.kill_warning()]
                .iter()
                .flatten()
            {
                output.note(&format!("warning: {service}: {warning}"));
            }
        }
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

impl StyledReport for ServicesReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let services = &self.view.services;
        match self.lists_instances {
            true => instance_table(services).write(out)?,
            false => service_table(services).write(out)?,
        }
        let mut probes = services.iter().flat_map(|it| &it.probes);
        if self.lists_instances && probes.any(|it| it.report.failure.is_some()) {
            writeln!(out)?;
            probe_table(&services[0]).write(out)?;
        }
        let listed = services.iter().filter(|_| !self.lists_instances);
        for probe in listed
            .flat_map(|it| &it.probes)
            .filter(|it| !it.report.is_healthy)
        {
            if let Some(failure) = probe.failure() {
                writeln!(out, "{}: {failure}", short_name(&probe.report.service))?;
            }
        }
        let keys = services.first().and_then(|it| it.keys.as_ref());
        if let Some(keys) = keys.filter(|it| self.lists_instances && !it.instances.is_empty()) {
            writeln!(out)?;
            keys_table(keys, self.view.origin.time_ms).write(out)?;
        }
        match services.first().map(|it| (it, commands(it))) {
            Some((service, rows)) if self.lists_instances && !rows.is_empty() => {
                writeln!(out)?;
                version_table(service, rows).write(out)
            }
            _ if has_settings(services) => {
                writeln!(out)?;
                settings_table(services).write(out)
            }
            _ => Ok(()),
        }
    }
}

/// The commands and containers that have a version of Settings, or else a release.
fn commands(service: &ServiceInstances) -> &[SettingsRow] {
    match (&service.settings, &service.holders) {
        (Some(settings), _) => &settings.instances,
        (None, Some(rows)) if rows.iter().any(|it| it.report.release.is_some()) => rows,
        (None, _) => &[],
    }
}

fn service_table(services: &[ServiceInstances]) -> Table {
    let mut table = Table::new(&["SERVICE", "HOST", "PROTOCOL", "ADDRESS", "PORTS", "HEALTHY"]);
    for service in services {
        let instances = service.instances.iter();
        let healthy = instances.filter(|it| it.state == InstanceHealth::Healthy && !it.unreachable);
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
            state if state.is_eligible() && instance.unreachable => "UNREACHABLE",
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

fn probe_table(service: &ServiceInstances) -> Table {
    let mut table = Table::new(&["NODE", "ADDRESS", "LAST PROBE"]);
    for row in &service.probes {
        let result = match &row.report.failure {
            Some(cause) => format!("failed: {cause}"),
            None if row.report.has_passed => "passed".to_owned(),
            None => String::new(),
        };
        table.row([row.node.clone(), row.report.address.clone(), result]);
    }
    table
}

fn keys_table(keys: &ServiceKeys, now_ms: u64) -> Table {
    let ago = |ms: u64| format!("{} ago", age::since(Some(ms / 1000), now_ms / 1000));
    let mut table = Table::new(&["NODE", "HOLDER", "KEYS", "SINCE", "REASON", "LAST ERROR"]);
    for row in &keys.instances {
        let state = match row.state {
            KeysState::Current => "CURRENT",
            KeysState::Behind => "BEHIND",
            KeysState::Unknown => "UNKNOWN",
        };
        let error = row.last_error.as_ref();
        let error = error.map(|it| format!("{}: {} {}", ago(it.time_ms), it.status, it.message));
        table.row([
            row.node.clone(),
            row.id.clone(),
            state.to_owned(),
            row.since_ms.map(ago).unwrap_or_default(),
            row.reason.clone().unwrap_or_default(),
            error.unwrap_or_default(),
        ]);
    }
    table
}

fn has_settings(services: &[ServiceInstances]) -> bool {
    services.iter().any(|it| it.settings.is_some())
}

fn settings_table(services: &[ServiceInstances]) -> Table {
    let mut table = Table::new(&["SERVICE", "SETTINGS", "CURRENT", "FAILED"]);
    for service in services {
        let Some(settings) = &service.settings else {
            continue;
        };
        let count = |state| settings.in_state(state).count();
        table.row([
            short_name(&service.name).to_owned(),
            settings.version.clone().unwrap_or_default(),
            format!(
                "{}/{}",
                count(SettingsState::Current),
                settings.instances.len()
            ),
            count(SettingsState::Failed).to_string(),
        ]);
    }
    table
}

/// An instance has no address while it restarts, or if it has no port.
fn version_table(service: &ServiceInstances, rows: &[SettingsRow]) -> Table {
    let mut table = Table::new(&[
        "NODE", "ADDRESS", "HOLDER", "SETTINGS", "WANTED", "STATE", "RELEASE", "REASON",
    ]);
    for row in rows {
        let report = row.report.clone();
        let registered = service
            .instances
            .iter()
            .find(|it| Some(&it.id) == report.instance.as_ref());
        let state = match report.state {
            SettingsState::Current => "CURRENT",
            SettingsState::Waiting => "WAITING",
            SettingsState::Restarting => "RESTARTING",
            SettingsState::AwaitsStart => "AWAITS START",
            SettingsState::Failed => "FAILED",
            SettingsState::Unhealthy => "UNHEALTHY",
            SettingsState::Incomplete => "INCOMPLETE",
            SettingsState::Unknown => "UNKNOWN",
        };
        table.row([
            row.node.clone(),
            registered.map(|it| it.address.clone()).unwrap_or_default(),
            report.id,
            report
                .running
                .filter(|_| !report.has_exited)
                .unwrap_or_default(),
            report.wanted.unwrap_or_default(),
            state.to_owned(),
            report.release.unwrap_or_default(),
            report.reason.unwrap_or_default(),
        ]);
    }
    table
}
