//! A staged node's own checks of a config change, which need no traffic.
//!
//! `listeners`, `clusters`, `files` and `providers` compare the two configs and list the checks,
//! and this module runs them. None passes through a worker, so none is counted, sampled or logged.

mod check;
mod clusters;
mod dial;
mod files;
mod listeners;
mod providers;
mod selection;
#[cfg(test)]
mod tests;
mod uses;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use check::{Check, Choice, Expected, Failure, FailureKind, Test};
use futures_util::{StreamExt, stream};
use mesh_health::HealthView;
use mesh_report::report::{ChangeChecks, CheckFinding};
pub use providers::ChangedLogins;
use proxy_config::DnsName;
use proxy_config::compiled::{Cluster, CompiledConfig, DiscoveryTarget, Endpoint, TargetNode};
use proxy_secrets::PrivateKeys;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use crate::health_check::connectors::Connectors;
use crate::runtime::server::ProxyServer;

/// Further checks are reported as unverified. Those that can fail the change come first.
const CHECKS_MAX: usize = 1024;
const CONCURRENT_CHECKS_MAX: usize = 32;
/// The most failed, and the most unverified, checks that a report describes.
const FINDINGS_MAX: usize = 16;
/// The time for all checks.
const DEADLINE: Duration = Duration::from_secs(20);
/// A check fails only after this many attempts.
const ATTEMPTS_MIN: u32 = 3;
/// DNS results, registrations and managed certificates get this multiple of the retry time.
const PENDING_FACTOR: u32 = 3;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Checks the config that the proxy runs against an earlier one.
#[derive(Clone)]
pub struct ChangeChecker {
    /// The proxy.
    pub proxy: Arc<ProxyServer>,
    /// Opens the keys of Secrets.
    pub keys: Arc<dyn PrivateKeys>,
    /// The node that both configs were compiled for.
    pub node: TargetNode,
    /// The node's sockets and DNS results.
    pub network: Arc<dyn NodeNetwork>,
    /// How long a failing check is retried.
    pub retry_time: Duration,
    /// The health of endpoints before any node ran the change; empty if that is unknown.
    pub earlier_health: Arc<HealthView>,
}

/// What the checks need to know that the proxy does not.
pub trait NodeNetwork: Send + Sync {
    /// Whether the kernel has a TCP socket listening at an address. Connecting to it instead would
    /// count as traffic, and make a TCP listener dial its upstream.
    fn is_listening(&self, address: SocketAddr) -> io::Result<bool>;

    /// Whether a name in the config has any address.
    fn resolves(&self, name: &DnsName) -> bool;
}

/// Why a check did not pass.
enum Problem {
    /// The change caused it.
    Regression(String),
    Unverified(String),
}

impl ChangeChecker {
    /// Runs the checks, and publishes each result as it arrives. The proxy must run `after`.
    pub async fn run(
        self,
        before: Arc<CompiledConfig>,
        after: Arc<CompiledConfig>,
        results: &watch::Sender<ChangeChecks>,
    ) {
        let deadline = Instant::now() + DEADLINE;
        let checker = self.clone();
        let planning = spawn_blocking(move || checker.plan(&before, &after));
        let Ok(Ok(mut checks)) = timeout_at(deadline, planning).await else {
            return results.send_modify(|it| finish(it, 1));
        };
        let mut remaining = checks.len();
        checks.truncate(CHECKS_MAX);
        let connectors = Connectors::new(Arc::clone(&self.keys));
        let running = stream::iter(checks).map(|check| async {
            let result = Box::pin(self.conclude(&check, &connectors)).await;
            results.send_modify(|it| record(it, check, result));
        });
        let mut running = running.buffer_unordered(CONCURRENT_CHECKS_MAX);
        while let Ok(Some(())) = timeout_at(deadline, running.next()).await {
            remaining -= 1;
        }
        results.send_modify(|it| finish(it, remaining));
    }

    /// Reads certificate files.
    fn plan(&self, before: &CompiledConfig, after: &CompiledConfig) -> Vec<Check> {
        let mut checks = listeners::checks(before, after, &*self.keys, &self.proxy.certificates);
        checks.extend(files::checks(before, after));
        checks.extend(clusters::checks(before, after));
        checks.extend(clusters::instance_checks(before, after, &self.node));
        checks.extend(clusters::instance_selections(
            before,
            after,
            &self.earlier_health,
        ));
        checks.extend(providers::checks(before, after));
        checks.sort_by_cached_key(Check::rank);
        checks
    }

    async fn conclude(&self, check: &Check, connectors: &Connectors) -> Result<(), Problem> {
        let (started, mut attempts) = (Instant::now(), 0);
        loop {
            let Err(error) = self.attempt(&check.test, attempts, connectors).await else {
                return Ok(());
            };
            match &check.expected {
                _ if error.kind == FailureKind::Unclear => {
                    return Err(Problem::Unverified(error.cause));
                }
                Expected::ToPass => {}
                Expected::Nothing => return Err(Problem::Unverified(error.cause)),
                Expected::AsBefore(_) if error.kind == FailureKind::Certain => {}
                Expected::AsBefore(earlier) => {
                    let fails = |result: Result<(), Failure>| {
                        result.is_err_and(|it| it.kind != FailureKind::Unclear)
                    };
                    // Twice, so that one lost packet does not excuse the change either.
                    if fails(self.attempt(earlier, attempts, connectors).await)
                        && fails(self.attempt(earlier, attempts, connectors).await)
                    {
                        return Err(Problem::Unverified(format!(
                            "{}, and it failed before the change too",
                            error.cause
                        )));
                    }
                }
            }
            attempts += 1;
            let is_pending = error.kind == FailureKind::Pending;
            let patience = self.retry_time * if is_pending { PENDING_FACTOR } else { 1 };
            if attempts >= ATTEMPTS_MIN && started.elapsed() >= patience {
                return Err(Problem::Regression(error.cause));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn attempt(
        &self,
        test: &Test,
        attempt: u32,
        connectors: &Connectors,
    ) -> Result<(), Failure> {
        match test {
            Test::Impossible(reason) => Err(reason.as_str().into()),
            Test::Listening(listener) => {
                let outcome = self
                    .proxy
                    .listeners()
                    .into_iter()
                    .find(|it| it.name == listener.name);
                let address = outcome
                    .ok_or("it is not open")?
                    .result
                    .map_err(Failure::new)?;
                // Without socket diagnostics, the successful bind is the evidence.
                match listener.is_udp() || self.network.is_listening(address).unwrap_or(true) {
                    true => Ok(()),
                    false => Err(Failure::new(format!("nothing listens on {address}"))),
                }
            }
            Test::Handshake(handshake) => {
                let (handshake, managed) = (handshake.clone(), self.proxy.managed_certificates());
                let running =
                    spawn_blocking(move || listeners::run_handshake(&handshake, &managed));
                running.await.map_err(Failure::new)?
            }
            Test::Files(files) => self.proxy.files.check(files).await.map_err(Failure::new),
            Test::Selects(it) => Box::pin(selection::compare(it, &self.proxy, connectors)).await,
            Test::Calls(call) => providers::attempt(call, &self.proxy.filters.node).await,
            Test::Exists(cluster, choice) => self.endpoints(cluster, choice).map(drop),
            Test::Connects(dialed) => {
                let endpoints = self.endpoints(&dialed.cluster, &dialed.choice)?;
                let dialer = self.proxy.local_dialer().for_cluster(&dialed.cluster.key);
                dial::any(&endpoints, dialed, attempt, &dialer, connectors).await
            }
        }
    }

    fn endpoints(&self, cluster: &Cluster, choice: &Choice) -> Result<Vec<Endpoint>, Failure> {
        dial::endpoints(&self.proxy, cluster, choice).or_else(|failure| match choice {
            // A cluster has each address once, so another entry may hold those of this name.
            Choice::Discovered(DiscoveryTarget::Name(name)) if self.network.resolves(name) => {
                dial::endpoints(&self.proxy, cluster, &Choice::Balanced(None))
            }
            _ => Err(failure),
        })
    }
}

fn record(results: &mut ChangeChecks, check: Check, result: Result<(), Problem>) {
    let (findings, cause) = match (result, check.test) {
        (Ok(()), Test::Listening(_)) => return results.listeners += 1,
        (Ok(()), Test::Handshake(_)) => return results.names += 1,
        (Ok(()), Test::Connects(_)) => return results.endpoints += 1,
        (Ok(()), Test::Calls(_)) => return results.providers += 1,
        (Ok(()), Test::Exists(..) | Test::Files(_) | Test::Selects(_) | Test::Impossible(_)) => {
            return;
        }
        (Err(Problem::Regression(cause)), _) => (&mut results.failed, cause),
        (Err(Problem::Unverified(cause)), _) => {
            results.unverified_count += 1;
            (&mut results.unverified, cause)
        }
    };
    if findings.len() < FINDINGS_MAX {
        // One clause, because those about a namespace are withheld from readers of others.
        let message = format!("{}: {}", check.subject.message, cause.replace("; ", ", "));
        findings.push(CheckFinding {
            message,
            ..check.subject
        });
    }
}

fn finish(results: &mut ChangeChecks, remaining: usize) {
    if remaining > 0 {
        let message = format!(
            "checks beyond the limits of {CHECKS_MAX} checks and {} s",
            DEADLINE.as_secs()
        );
        results.unverified.insert(
            0,
            CheckFinding {
                message,
                ..CheckFinding::default()
            },
        );
        let remaining = u32::try_from(remaining).unwrap_or(u32::MAX);
        results.unverified_count = results.unverified_count.saturating_add(remaining);
    }
    results.is_finished = true;
}
