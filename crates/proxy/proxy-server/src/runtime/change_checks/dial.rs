//! Connects to a cluster's endpoints as a health check does. Only a changed `probe` sends a request.

use std::time::Duration;

use futures_util::future::select_ok;
use proxy_config::compiled::{
    Cluster, DiscoveryTarget, Endpoint, EndpointSource, HealthCheck, HealthCheckKind,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::check::{Choice, Dial, Failure};
use crate::cluster::Dialer;
use crate::health_check::check::{check, connect};
use crate::health_check::connectors::Connectors;
use crate::runtime::server::ProxyServer;

/// Allows one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A TLS 1.3 server rejects a client certificate only after the client's handshake has ended.
const ALERT_WAIT: Duration = Duration::from_millis(300);
/// The most endpoints that one attempt dials. The next attempt takes the following ones.
const ENDPOINTS_PER_ATTEMPT: usize = 4;

/// Succeeds if one of the endpoints, which must not be empty, accepts a connection.
pub(super) async fn any(
    all: &[Endpoint],
    dial: &Dial,
    attempt: u32,
    dialer: &Dialer,
    connectors: &Connectors,
) -> Result<(), Failure> {
    let mut attempts = Vec::new();
    for offset in 0..all.len().min(ENDPOINTS_PER_ATTEMPT) {
        let endpoint = &all[(attempt as usize * ENDPOINTS_PER_ATTEMPT + offset) % all.len()];
        attempts.push(Box::pin(async move {
            one(
                endpoint,
                &dial.settings,
                dial.probe.as_deref(),
                dialer,
                connectors,
            )
            .await
            .map_err(|cause| match dial.choice {
                Choice::Listed(_) => cause,
                _ => format!("{}: {cause}", endpoint.label()),
            })
        }));
    }
    select_ok(attempts).await.map(drop).map_err(Failure::new)
}

/// The chosen endpoints as the workers have them now; at least one.
pub(super) fn endpoints(
    proxy: &ProxyServer,
    cluster: &Cluster,
    choice: &Choice,
) -> Result<Vec<Endpoint>, Failure> {
    let shared = proxy
        .metrics()
        .sources()
        .clusters
        .get(&cluster.key)
        .cloned();
    let set = shared
        .and_then(|it| it.endpoint_set.newest())
        .ok_or("it is not active")?;
    let all = &set.cluster.endpoints;
    let eligible = |group: Option<usize>| {
        let group = group.and_then(|it| set.groups.group(it));
        group
            .into_iter()
            .flat_map(|it| it.indices())
            .map(|index| &all[index])
    };
    let chosen: Vec<&Endpoint> = match choice {
        // Most endpoints may fail this probe on purpose, so those in use come first.
        Choice::All if cluster.fails_closed() => eligible(set.groups.index_of(None))
            .chain(all.iter())
            .collect(),
        Choice::All => all.iter().collect(),
        Choice::Listed(endpoints) => endpoints.iter().collect(),
        Choice::Discovered(origin) => all.iter().filter(|it| is_from(it, origin)).collect(),
        Choice::Balanced(subset) => {
            let group = set.groups.index_of(subset.as_ref());
            let first = eligible(group).map(|it| it.priority).min();
            eligible(group)
                .filter(|it| Some(it.priority) == first)
                .collect()
        }
        Choice::InstancesExcept(removed) => eligible(set.groups.index_of(None))
            .filter(|it| {
                it.instance
                    .as_ref()
                    .is_some_and(|it| !removed.contains(&it.address))
            })
            .collect(),
    };
    match choice {
        _ if !chosen.is_empty() => Ok(chosen.into_iter().cloned().collect()),
        Choice::Discovered(DiscoveryTarget::Name(_)) => {
            Err(Failure::pending("the name does not resolve"))
        }
        _ => Err(Failure::pending("no endpoint is available")),
    }
}

pub(super) fn is_from(endpoint: &Endpoint, origin: &DiscoveryTarget) -> bool {
    match (&endpoint.source, origin) {
        (
            EndpointSource::Resolved(name) | EndpointSource::SrvTarget { name, .. },
            DiscoveryTarget::Name(wanted),
        ) => name == wanted,
        (EndpointSource::Registered(_), DiscoveryTarget::Service(_)) => true,
        _ => false,
    }
}

/// Runs `probe`, or else connects with the cluster's `settings`.
pub(super) async fn one(
    endpoint: &Endpoint,
    settings: &Cluster,
    probe: Option<&HealthCheck>,
    dialer: &Dialer,
    connectors: &Connectors,
) -> Result<(), String> {
    if let Some(probe) = probe {
        let probe = HealthCheck {
            socket: endpoint.socket.clone(),
            hostname: endpoint.hostname.clone(),
            ..HealthCheck::clone(probe)
        };
        let result = Box::pin(check(endpoint.address, &probe, dialer, connectors)).await;
        return result.map_err(|error| error.to_string());
    }
    let probe = HealthCheck {
        kind: HealthCheckKind::Tcp,
        http: settings.http,
        tls: settings.tls.clone().filter(|it| !it.auto_sni),
        socket: endpoint.socket.clone(),
        hostname: endpoint.hostname.clone(),
        proxy_protocol: settings.proxy_protocol,
        is_shared: false,
        every: CONNECT_TIMEOUT,
        timeout: CONNECT_TIMEOUT,
        unhealthy_after: 1,
        healthy_after: 1,
        healthy_statuses: Box::default(),
        hold_new_endpoints: false,
        port: None,
        fail_closed: false,
        close_sessions: false,
    };
    let connected = timeout(
        probe.timeout,
        connect(endpoint.address, &probe, dialer, connectors),
    )
    .await;
    let connected = connected.map_err(|_| "the connection timed out")?;
    let mut stream = connected.map_err(|error| error.to_string())?;
    if stream.is_tls() {
        if let Ok(Err(error)) = timeout(ALERT_WAIT, stream.read(&mut [0])).await {
            return Err(error.to_string());
        }
        let _ = timeout(ALERT_WAIT, stream.shutdown()).await;
    }
    Ok(())
}
