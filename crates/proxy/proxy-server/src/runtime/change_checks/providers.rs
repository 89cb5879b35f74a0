//! The checks of the outside parties that a change calls differently, and of the logins at them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_report::report::{ChangeChecks, CheckFinding, LoginError};
use proxy_config::Kind;
use proxy_config::compiled::CompiledConfig;
use proxy_config::filter::{FilterConfig, FilterId};
use proxy_filters::{NodeContext, Provider, ProviderError};
use proxy_trace::check_collector;
use tokio::time::timeout;

use super::check::{Call, Check, Expected, Failure, FailureKind, Test};
use super::uses::ANY_LABEL;
use crate::runtime::server::ProxyServer;

/// Three attempts fit into the time for all checks.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The most filters that a node reports to `skein doctor`.
const LOGIN_ERRORS_MAX: usize = 8;

/// The `oidc` filters whose logins a change may break. Their sessions would continue, so the
/// traffic of their routes is no evidence.
#[derive(Debug)]
pub struct ChangedLogins(Vec<Changed>);

/// A provider that is new, or is called differently.
#[derive(Debug)]
struct Changed {
    filter: Arc<FilterId>,
    new: Provider,
    /// The earlier settings for the same URL.
    old: Option<Provider>,
}

impl Changed {
    /// Whether an existing login gets other scopes, and keeps its credentials. A client's claim
    /// must not undo a new login or a rotation.
    fn edits_scopes(&self) -> bool {
        let (Some(Provider::Oidc(old)), Provider::Oidc(new)) = (&self.old, &self.new) else {
            return false;
        };
        old.scope != new.scope && old.client_secret == new.client_secret
    }
}

impl ProxyServer {
    /// The filters whose logins currently fail, those with a broken set-up first.
    pub fn login_errors(&self) -> Vec<LoginError> {
        let running = self.filters.running();
        let mut errors = Vec::from_iter(running.values().filter_map(|filter| {
            let problem = filter.factory.login_problem()?;
            Some(LoginError {
                filter: filter.id.to_string(),
                cause: problem.cause,
                is_misconfigured: problem.is_misconfigured,
            })
        }));
        errors.sort_by_key(|it| !it.is_misconfigured);
        errors.truncate(LOGIN_ERRORS_MAX);
        errors
    }
}

impl ChangedLogins {
    /// Compares two configs of a node.
    pub fn between(before: &CompiledConfig, after: &CompiledConfig) -> Self {
        let changed = changed(before, after).into_iter();
        let logins = changed.filter(|it| matches!(it.new, Provider::Oidc(_)));
        Self(logins.collect())
    }

    /// Adds what their logins have shown so far: at most one failure, and one unverified finding.
    pub fn report(&self, proxy: &ProxyServer, results: &mut ChangeChecks) {
        let running = proxy.filters.running();
        let (mut failed, mut unverified) = (None, None);
        for change in &self.0 {
            let Some(filter) = running.get(&change.filter) else {
                continue;
            };
            let mut logins = filter.factory.logins();
            if change.edits_scopes() && logins.invalid_scopes > 0 {
                logins.failed += logins.invalid_scopes;
                "the provider reported invalid_scope".clone_into(&mut logins.last_error);
            }
            let finding = |text: &str| {
                Some(subject(format!(
                    "the logins of filter {}: {text}",
                    filter.id
                )))
            };
            // A single failure may be about one user.
            if logins.failed > 2 * logins.succeeded + 1 {
                let cause = logins.last_error.replace("; ", ", ");
                failed = finding(&format!(
                    "{} failed, the last because {cause}",
                    logins.failed
                ));
            } else if logins.succeeded == 0 {
                unverified = finding("none has completed, and existing sessions are no evidence");
                results.unverified_count = results.unverified_count.saturating_add(1);
            }
        }
        results.failed.extend(failed);
        results.unverified.extend(unverified);
    }
}

pub(super) fn checks(before: &CompiledConfig, after: &CompiledConfig) -> Vec<Check> {
    let mut checks = Vec::from_iter(collector_check(before, after));
    let mut tried: Vec<(Arc<str>, Provider)> = Vec::new();
    for Changed { filter, new, old } in changed(before, after) {
        let namespace = &filter.resource.name.namespace;
        if tried
            .iter()
            .any(|it| it.0 == *namespace && it.1.is_called_like(&new))
        {
            continue;
        }
        tried.push((namespace.clone(), new.clone()));
        let test = |provider| {
            Test::Calls(Call::Filter {
                provider,
                namespace: namespace.clone(),
                host: host_of(&filter, after),
            })
        };
        checks.push(Check {
            subject: subject(format!("the provider of filter {filter}")),
            test: test(new),
            expected: old.map_or(Expected::ToPass, |it| {
                Expected::AsBefore(Box::new(test(it)))
            }),
        });
    }
    checks
}

/// No request depends on a collector, so only the loss of one that works fails a change.
fn collector_check(before: &CompiledConfig, after: &CompiledConfig) -> Option<Check> {
    let [old, new] = [before, after].map(|it| Some(it.defaults.tracing.as_ref()?.export.clone()));
    let new = new.filter(|it| Some(it) != old.as_ref())?;
    let test = |export| Test::Calls(Call::Collector(Box::new(export)));
    Some(Check {
        subject: subject("the trace collector".to_owned()),
        test: test(new),
        expected: old.map_or(Expected::Nothing, |it| {
            Expected::AsBefore(Box::new(test(it)))
        }),
    })
}

/// Compiled settings hold the values of their Secrets, so this also finds a change of only those.
fn changed(before: &CompiledConfig, after: &CompiledConfig) -> Vec<Changed> {
    let providers = |filter: &Arc<FilterConfig>| Provider::all_of(&filter.kind);
    let mut changed = Vec::new();
    for change in after.filters.changed_since(&before.filters) {
        let earlier = Vec::from_iter(change.before.iter().flat_map(providers));
        for filter in change.after {
            for new in providers(filter) {
                if !earlier.iter().any(|it| it.is_called_like(&new)) {
                    let old = earlier.iter().find(|it| it.url() == new.url()).cloned();
                    let filter = filter.id.clone();
                    changed.push(Changed { filter, new, old });
                }
            }
        }
    }
    if !changed.is_empty() {
        // A node need not reach the providers of the hosts that it does not serve.
        let routers = after.listeners.values().filter_map(|it| it.router());
        let hosts = routers
            .chain([after.services.router()])
            .flat_map(|it| it.virtual_hosts());
        let served = BTreeSet::from_iter(hosts.map(|it| it.name()));
        changed.retain(|it| {
            let resource = &it.filter.resource;
            resource.kind != Kind::VirtualHost || served.contains(&resource.name)
        });
    }
    changed
}

fn host_of(filter: &FilterId, config: &CompiledConfig) -> String {
    let host = config.virtual_hosts.get(&filter.resource.name);
    let host = host.filter(|_| filter.resource.kind == Kind::VirtualHost);
    match host.and_then(|it| it.domains().first()) {
        Some(domain) => domain.to_string().replacen('*', ANY_LABEL, 1),
        None => ANY_LABEL.to_owned(),
    }
}

fn subject(message: String) -> CheckFinding {
    CheckFinding {
        message,
        ..CheckFinding::default()
    }
}

pub(super) async fn attempt(call: &Call, node: &NodeContext) -> Result<(), Failure> {
    let result = timeout(CALL_TIMEOUT, Box::pin(send(call, node))).await;
    let (cause, kind) = match result.map_err(|_| "it did not respond in time")? {
        Ok(()) => return Ok(()),
        Err(ProviderError::Failed(cause)) => (cause, FailureKind::Plain),
        Err(ProviderError::Rejected(cause)) => (cause, FailureKind::Certain),
        Err(ProviderError::Unclear(cause)) => (cause, FailureKind::Unclear),
    };
    Err(Failure { cause, kind })
}

async fn send(call: &Call, node: &NodeContext) -> Result<(), ProviderError> {
    match call {
        Call::Filter {
            provider,
            namespace,
            host,
        } => provider.check(namespace, host, node).await,
        Call::Collector(export) => match Box::pin(check_collector((**export).clone())).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(ProviderError::Unclear("it refuses an empty export".into())),
            Err(cause) => Err(ProviderError::Failed(cause)),
        },
    }
}
