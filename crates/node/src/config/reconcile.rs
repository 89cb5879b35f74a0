//! The reconciler: compiles each new config revision for this node and applies it to the proxy.
//!
//! A revision is never rejected as a whole: a resource that fails keeps its previous version, and
//! the rest applies. The reconciler never goes back to an older revision of the same mesh, so log
//! replay after a restart does not replace the last-known-good config.

use std::sync::Arc;
use std::time::Duration;

use model::ConfigRevision;
use proxy_config::compiled::TargetNode;
use proxy_config::{Compiled, Diagnostic, compile};
use proxy_dns::DnsDiscovery;
use proxy_server::ProxyServer;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

use crate::config::source::{ConfigSource, ConfigUpdate, LoadedConfig};
use crate::discovery::dns;
use crate::state::active_config::ActiveConfig;
use crate::state::phase::{Phase, PhaseHandle};

/// How often a listener that failed to open is retried. Its port may have become free.
const LISTENER_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The resource name under which a panic of the compiler is reported.
const COMPILER: &str = "config";

/// Keeps the proxy in line with a [`ConfigSource`].
pub(crate) struct Reconciler {
    /// The node to compile for.
    pub(crate) target: TargetNode,
    pub(crate) proxy: Arc<ProxyServer>,
    pub(crate) dns: Arc<DnsDiscovery>,
    pub(crate) phase: PhaseHandle,
    /// Changes when a data key arrives, which may let a listener open its Secret.
    pub(crate) data_key_changes: watch::Receiver<usize>,
    /// The output: updated after each change to the proxy.
    pub(crate) active: watch::Sender<Arc<ActiveConfig>>,
}

impl Reconciler {
    /// Applies the updates from `source` and retries failed listeners; never returns.
    pub(crate) async fn run(mut self, mut source: impl ConfigSource) {
        // One timer for the whole loop, so that frequent updates do not postpone the retries.
        let mut retry_timer = tokio::time::interval(LISTENER_RETRY_INTERVAL);
        retry_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A revision that made the compiler panic would do so again.
        let mut panicked_at = None;
        loop {
            let needs_retry = self.active.borrow().has_failed_listeners()
                || !self.proxy.filter_errors().borrow().is_empty();
            tokio::select! {
                update = source.next() => {
                    self.phase.park_if_stopping().await;
                    let revision = update.revision;
                    let is_new = self.is_new(&update) && panicked_at != Some(revision);
                    if revision.0 > 0 && (is_new || update.is_correction) {
                        let result = self.apply(update, &mut source).await;
                        panicked_at = result.is_err().then_some(revision);
                    }
                }
                () = self.retry_due(&mut retry_timer), if needs_retry => {
                    self.retry_listeners().await;
                }
            }
        }
    }

    fn is_new(&self, update: &ConfigUpdate) -> bool {
        let active = self.active.borrow();
        update.mesh_id != active.mesh_id
            || update.revision > active.revision()
            || (active.is_from_disk && update.revision == active.revision())
    }

    /// Loads and compiles `update`, and swaps it into the proxy.
    async fn apply(
        &self,
        update: ConfigUpdate,
        source: &mut impl ConfigSource,
    ) -> Result<(), CompilerPanicked> {
        let previous = self.active.borrow().clone();
        if previous.mesh_id != update.mesh_id {
            source.invalidate();
        }
        // Compiling a large config takes too long for a thread that other tasks share.
        let (target, base, load) = (self.target.clone(), Arc::clone(&previous), update.load);
        let compiling = move || compile_for(&target, &load(), &base.compiled);
        let Ok(compiled) = tokio::task::spawn_blocking(compiling).await else {
            source.invalidate();
            self.report_panic(&previous, update.revision);
            return Err(CompilerPanicked);
        };
        let revision = compiled.config.config_revision;
        for error in &compiled.rejected {
            tracing::error!(%revision, fault = %error, "a resource keeps its previous version");
        }

        let (old, new) = (&previous.compiled.config, &compiled.config);
        dns::resolve_added(&self.dns, old, new).await;
        let listeners = self.proxy.apply(Arc::clone(new)).await;
        dns::forget_removed(&self.dns, old, new);

        let mut active = ActiveConfig {
            compiled,
            mesh_id: update.mesh_id,
            is_from_disk: false,
            listeners: previous.listeners.clone(),
            never_opened: previous.never_opened.clone(),
        };
        active.set_listeners(listeners);
        active.log_failed_listeners();
        tracing::info!(%revision, listeners = active.listeners.len(), "config applied");
        self.active.send_replace(Arc::new(active));
        Ok(())
    }

    /// Keeps the previous config, and adds a diagnostic that shows up in the status.
    fn report_panic(&self, previous: &ActiveConfig, revision: ConfigRevision) {
        let error = Diagnostic {
            resource: COMPILER.to_owned(),
            path: String::new(),
            message: format!("the compiler panicked on config revision {revision}"),
            remedy: "report the panic in the log; this node keeps its previous config".to_owned(),
            location: None,
        };
        tracing::error!(%revision, fault = %error, "the config keeps its previous version");
        let mut active = previous.clone();
        let rejected = &mut active.compiled.rejected;
        rejected.retain(|diagnostic| diagnostic.resource != COMPILER);
        rejected.push(error);
        self.active.send_replace(Arc::new(active));
    }

    async fn retry_due(&mut self, timer: &mut Interval) {
        tokio::select! {
            _ = timer.tick() => {}
            Ok(()) = self.data_key_changes.changed() => {}
        }
    }

    async fn retry_listeners(&self) {
        if self.phase.get() == Phase::Stopping {
            return;
        }
        let previous = self.active.borrow().clone();
        let config = Arc::clone(&previous.compiled.config);
        let listeners = self.proxy.apply(config).await;
        if listeners == previous.listeners {
            return;
        }
        let mut active = ActiveConfig::clone(&previous);
        active.set_listeners(listeners);
        if !active.has_failed_listeners() {
            tracing::info!("every listener is open now");
        }
        self.active.send_replace(Arc::new(active));
    }
}

struct CompilerPanicked;

/// Compiles `config` for `target`, reusing what has not changed since `previous`.
fn compile_for(target: &TargetNode, config: &LoadedConfig, previous: &Compiled) -> Compiled {
    match &config.linked {
        Some(linked) => linked.compile(target, Some(previous), config.revision),
        None => compile(&config.resources, target, Some(previous), config.revision),
    }
}

#[cfg(test)]
mod tests;
