//! What this node reports about the probes of its instances.

use std::sync::Arc;

use mesh_report::cause::Cause;
use mesh_report::report::{InstanceProbe, Report, ReportRequest};
use node_mesh::reports::ReportPart;
use proxy_config::compiled::{ResourceName, is_workload_ip};
use proxy_server::health_check::LastCheck;

use super::{LocalInstances, Phase, Row, active_probe, holder};

impl LocalInstances {
    /// Whether the instance that serves the registration `id` is being stopped on purpose.
    pub fn is_draining(&self, service: &ResourceName, id: &str) -> bool {
        let table = self.0.table.borrow();
        let entry = table.get(service).and_then(|it| holder(it, id));
        entry.is_some_and(|it| it.phase == Phase::Draining)
    }

    /// Why the instance that serves the registration `id` gets no calls, if it is on this node.
    pub fn cause(&self, service: &ResourceName, id: &str) -> Option<Cause> {
        let table = self.0.table.borrow();
        let entry = holder(table.get(service)?, id)?;
        match entry.phase {
            Phase::Healthy => None,
            Phase::Draining => Some(Cause::Draining),
            _ if !entry.spec.is_ready => Some(Cause::NotReady),
            Phase::Starting | Phase::Unhealthy => entry.last_check.cause(),
        }
    }
}

impl ReportPart for LocalInstances {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        if !request.settings {
            return;
        }
        // Collected first, because reading a row locks the table again.
        let mut rows = Vec::new();
        for (service, entries) in self.0.table.borrow().iter() {
            for entry in entries.values().filter(|it| it.phase != Phase::Draining) {
                let row = Row {
                    shared: Arc::clone(&self.0),
                    service: service.clone(),
                    id: Arc::clone(&entry.id),
                    updated: Arc::default(),
                };
                rows.push((row, entry.phase, entry.last_check.clone()));
            }
        }
        for (row, phase, last) in rows {
            report.probes.extend(describe(&row, phase, &last));
        }
    }
}

fn describe(row: &Row, phase: Phase, last: &LastCheck) -> Option<InstanceProbe> {
    let (service, spec, endpoint) = row.read()?;
    // That of an isolated instance stands for its network namespace, and exists nowhere.
    let address = if is_workload_ip(endpoint.address.ip()) {
        format!("isolated:{}", endpoint.address.port())
    } else {
        spec.address.to_string()
    };
    let result = match active_probe(&service, &spec, endpoint) {
        _ if !spec.is_ready => Some(Err(Cause::NotReady)),
        Some((key, probe)) => last.result(key.address, &probe),
        None => Some(Ok(())),
    };
    let cause = result.and_then(Result::err);
    Some(InstanceProbe {
        service: format!("{}/{}", service.name.namespace, service.name.name),
        instance: row.id.to_string(),
        address,
        is_healthy: phase == Phase::Healthy,
        has_passed: result == Some(Ok(())),
        failure: cause.map(|it| it.to_string()),
        cause,
    })
}
