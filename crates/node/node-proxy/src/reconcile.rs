//! The reconciler: compiles each new config revision for this node and applies it to the proxy.
//!
//! A revision is never rejected as a whole: a resource that fails keeps its previous version, and
//! the rest applies. The reconciler never goes back to an older revision of the same mesh, so log
//! replay after a restart does not replace the last-known-good config. The exception is a pin or a
//! quarantine, for which it switches to a config on disk, and a correction from the source.

use std::sync::Arc;
use std::time::Duration;

use model::{ConfigRevision, MeshId};
use node_base::state::active_config::{ActiveConfig, Canaries, ListenerStatus};
use node_base::state::hold::{Hold, RESOURCE};
use node_base::state::phase::{Phase, PhaseHandle};
use node_config::persist::{self, DisplacedConfig};
use node_config::safety::digest::ContentDigest;
use node_config::safety::restrictions::Restrictions;
use node_config::safety::supervisor::ConfigSupervisor;
use node_config::source::{ConfigSource, ConfigUpdate, LoadedConfig, PreparedConfig};
use proxy_config::ConfigSet;
use proxy_config::compiled::TargetNode;
use proxy_dns::DnsDiscovery;
use proxy_secrets::PrivateKeys;
use proxy_server::{ListenerOutcome, ProxyServer};
use proxy_syntax::Diagnostic;
use tokio::sync::watch;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{Interval, MissedTickBehavior};

use crate::discovery::dns;

/// How often a listener that failed to open is retried. Its port may have become free.
const LISTENER_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How long a config waits for its probation to be recorded, so that a stalled disk blocks none.
const PROBATION_WRITE_TIMEOUT: Duration = Duration::from_millis(250);

/// Keeps the proxy in line with a [`ConfigSource`].
pub struct Reconciler {
    /// The node to compile for.
    pub target: TargetNode,
    pub proxy: Arc<ProxyServer>,
    pub dns: Arc<DnsDiscovery>,
    pub phase: PhaseHandle,
    /// Changes when a data key arrives, which may let a listener open its Secret.
    pub data_key_changes: watch::Receiver<usize>,
    pub keys: Arc<dyn PrivateKeys>,
    pub supervisor: Arc<ConfigSupervisor>,
    /// The output: updated after each change to the proxy.
    pub active: watch::Sender<Arc<ActiveConfig>>,
}

/// What the reconciler has not applied, or has stopped running.
#[derive(Default)]
struct Withheld {
    /// A revision that made the compiler panic, and would do so again.
    panicked_at: Option<ConfigRevision>,
    /// The newest update, if a pin or a quarantine blocks it.
    update: Option<ConfigUpdate>,
    /// The newest config that a pin or a quarantine has displaced.
    displaced: Option<Arc<ActiveConfig>>,
    /// Recognizes a withheld config under a new revision.
    content: ContentDigest,
}

impl Reconciler {
    /// Applies the updates from `source` and retries failed listeners; never returns.
    pub async fn run(mut self, mut source: impl ConfigSource) {
        // One timer for the whole loop, so that frequent updates do not postpone the retries.
        let mut retry_timer = tokio::time::interval(LISTENER_RETRY_INTERVAL);
        retry_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut withheld = Withheld::default();
        let mut restrictions = self.supervisor.restrictions();
        // They may have changed while no reconciler was running.
        restrictions.mark_changed();
        loop {
            let needs_retry = self.active.borrow().has_failed_listeners()
                || !self.proxy.filter_errors().borrow().is_empty();
            tokio::select! {
                update = source.next() => {
                    self.phase.park_if_stopping().await;
                    self.follow(update, &mut source, &mut withheld).await;
                }
                Ok(()) = restrictions.changed() => {
                    self.phase.park_if_stopping().await;
                    self.enforce(&mut source, &mut withheld).await;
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

    fn restrictions(&self) -> Restrictions {
        self.supervisor.restrictions().borrow().clone()
    }

    /// Applies `update` if it is new, or withholds it if a pin or a quarantine blocks it.
    async fn follow(
        &self,
        mut update: ConfigUpdate,
        source: &mut impl ConfigSource,
        withheld: &mut Withheld,
    ) {
        let revision = update.revision;
        if revision.0 == 0 {
            return;
        }
        if update.is_correction {
            // After a revert, the later numbers will be given to other configs.
            withheld.displaced.take_if(|it| it.revision() > revision);
            self.record_probation(move |it| it.forget_after(revision))
                .await;
        }
        update.is_correction |= withheld.update.take().is_some_and(|it| it.is_correction);
        // `apply` decides about a quarantine, because it needs the version's content.
        let hold = self.restrictions().hold(update.mesh_id, revision);
        if !update.is_correction && matches!(hold, Some(Hold::Pinned(_))) {
            withheld.update = Some(update);
            return;
        }
        let is_new = self.is_new(&update) && withheld.panicked_at != Some(revision);
        if !is_new && !update.is_correction {
            self.active.send_if_modified(|active| {
                let differs = active.revision() == revision && active.canaries != update.canaries;
                if differs {
                    Arc::make_mut(active).canaries = update.canaries;
                }
                differs
            });
            return;
        }
        let previous = self.active.borrow().clone();
        if previous.mesh_id != update.mesh_id {
            source.invalidate();
        }
        let result = self
            .apply(update, source.stamp(), &previous, withheld)
            .await;
        if result.is_err() {
            source.invalidate();
            self.report_panic(&previous, revision);
        }
        withheld.panicked_at = result.is_err().then_some(revision);
    }

    /// Loads and compiles `update`, and swaps it into the proxy. Fails if the compiler panics.
    async fn apply(
        &self,
        update: ConfigUpdate,
        stamp: Option<u64>,
        previous: &Arc<ActiveConfig>,
        withheld: &mut Withheld,
    ) -> Result<(), JoinError> {
        let mesh_id = update.mesh_id;
        // Loading and compiling a large config takes too long for a thread that other tasks share.
        let (load, mut content) = (update.load, std::mem::take(&mut withheld.content));
        let loading = spawn_blocking(move || {
            let config = load();
            let digest = content.advance(&config.resources);
            (config, digest, content)
        });
        let (config, digest, content) = loading.await?;
        withheld.content = content;
        // It may be newer than the announced revision.
        let revision = config.revision;
        let canaries = match revision == update.revision {
            true => update.canaries,
            false => Canaries::Unknown,
        };
        // A node that was down during a revert gets no correction.
        if update.is_correction || !self.restrictions().admits(mesh_id, revision) {
            self.record_probation(move |it| it.forget_if_replaced(revision, digest))
                .await;
        }
        let is_other = (mesh_id, revision) != (previous.mesh_id, previous.revision());
        if is_other && self.restrictions().admits(mesh_id, revision) {
            self.record_probation(move |it| it.begin(mesh_id, revision, digest))
                .await;
        }
        let hold = self.restrictions().hold(mesh_id, revision);
        let is_behind_quarantine = matches!(hold, Some(Hold::Quarantined(_)));
        if !self.restrictions().admits(mesh_id, revision) {
            if is_behind_quarantine && mesh_id == previous.mesh_id && revision > previous.revision()
            {
                self.close_for(&config.resources, previous).await?;
            }
            withheld.update = Some(ConfigUpdate {
                mesh_id,
                revision,
                is_correction: update.is_correction,
                canaries,
                load: Box::new(move || config),
            });
            return Ok(());
        }
        // After a restart, the source may replay the versions before a quarantined one.
        let fallback = previous.fallback.as_ref().filter(|_| is_behind_quarantine);
        let quarantined = fallback.map(|it| it.quarantined.clone());
        let compiled = self.compile(config, quarantined, previous).await?;
        (withheld.displaced).take_if(|it| it.mesh_id != mesh_id || it.revision() <= revision);
        self.activate(compiled, mesh_id, false, canaries, stamp)
            .await;
        Ok(())
    }

    /// Closes in `active` what only `quarantined` protects, in case that version never reached the disk.
    async fn close_for(
        &self,
        quarantined: &ConfigSet,
        active: &Arc<ActiveConfig>,
    ) -> Result<(), JoinError> {
        let known = active.fallback.as_ref().map(|it| &it.quarantined);
        if known.is_some_and(|it| it.changed_since(quarantined).next().is_none()) {
            return Ok(());
        }
        let config = LoadedConfig {
            revision: active.revision(),
            resources: active.resources().clone(),
            linked: None,
            last_rollback: active.last_rollback,
        };
        let compiled = self.compile(config, Some(quarantined.clone()), active);
        let (mesh_id, canaries) = (active.mesh_id, active.canaries.clone());
        self.activate(
            compiled.await?,
            mesh_id,
            active.is_from_disk,
            canaries,
            None,
        )
        .await;
        Ok(())
    }

    /// Follows a change of the pin or the quarantines.
    async fn enforce(&self, source: &mut impl ConfigSource, withheld: &mut Withheld) {
        let restrictions = self.restrictions();
        let active = self.active.borrow().clone();
        if restrictions.displaces(active.mesh_id, active.revision()) {
            if self.substitute(&active).await {
                let newest = withheld.displaced.take();
                let newest = newest.filter(|it| it.revision() > active.revision());
                withheld.displaced = newest.or(Some(active));
            }
        } else {
            // A pin reopens what a quarantine has closed, and its removal closes that again.
            let must_reload = match restrictions.hold(active.mesh_id, active.revision()) {
                Some(Hold::Pinned(_)) => active.fallback.is_some(),
                Some(Hold::Quarantined(_)) => matches!(active.hold, Some(Hold::Pinned(_))),
                None => false,
            };
            if must_reload {
                self.substitute(&active).await;
            }
            if let Some(update) = withheld.update.take() {
                // The source may be replaying old revisions after a restart.
                let is_outdated = withheld.displaced.as_ref().is_some_and(|it| {
                    it.mesh_id == update.mesh_id && it.revision() > update.revision
                });
                if !is_outdated {
                    self.follow(update, source, withheld).await;
                }
            }
            let running = self.active.borrow().revision();
            let displaced = &mut withheld.displaced;
            displaced.take_if(|it| it.revision() <= running);
            if let Some(it) = displaced.take_if(|it| restrictions.admits(it.mesh_id, it.revision()))
            {
                let (mesh_id, revision) = (it.mesh_id, it.revision());
                self.record_probation(move |it| it.resume(mesh_id, revision))
                    .await;
                self.activate(
                    PreparedConfig {
                        compiled: it.compiled.clone(),
                        fallback: it.fallback.clone(),
                        last_rollback: it.last_rollback,
                    },
                    mesh_id,
                    it.is_from_disk,
                    it.canaries.clone(),
                    it.stamp,
                )
                .await;
            }
        }
        let active = self.active.borrow().clone();
        let hold = restrictions.hold(active.mesh_id, active.revision());
        if hold != active.hold {
            let active = Arc::unwrap_or_clone(active);
            (self.active).send_replace(Arc::new(ActiveConfig { hold, ..active }));
        }
    }

    /// Replaces `active` with the config on disk that the restrictions call for, and returns
    /// whether there is one.
    async fn substitute(&self, active: &Arc<ActiveConfig>) -> bool {
        let (supervisor, keys) = (Arc::clone(&self.supervisor), Arc::clone(&self.keys));
        let (restrictions, config) = (self.restrictions(), Arc::clone(active));
        let load = move || {
            let displaced = DisplacedConfig {
                mesh_id: config.mesh_id,
                revision: config.revision(),
                resources: config.resources(),
            };
            persist::substitute(supervisor.data_dir(), &restrictions, &displaced, &*keys)
        };
        let Ok(Some(substitute)) = spawn_blocking(load).await else {
            return false;
        };
        let (config, quarantined) = (substitute.config, substitute.quarantined);
        let (mesh_id, revision) = (active.mesh_id, config.revision);
        self.record_probation(move |it| it.resume(mesh_id, revision))
            .await;
        let Ok(compiled) = self.compile(config, quarantined, active).await else {
            self.report_panic(active, revision);
            return false;
        };
        self.activate(compiled, mesh_id, true, Canaries::NONE, None)
            .await;
        true
    }

    async fn record_probation(&self, record: impl FnOnce(&ConfigSupervisor) + Send + 'static) {
        let supervisor = Arc::clone(&self.supervisor);
        let recording = spawn_blocking(move || record(&supervisor));
        // After the timeout it finishes in the background.
        let _ = tokio::time::timeout(PROBATION_WRITE_TIMEOUT, recording).await;
    }

    async fn compile(
        &self,
        config: LoadedConfig,
        quarantined: Option<ConfigSet>,
        previous: &Arc<ActiveConfig>,
    ) -> Result<PreparedConfig, JoinError> {
        let (target, previous) = (self.target.clone(), Arc::clone(previous));
        spawn_blocking(move || config.compile(&target, Some(&previous.compiled), quarantined)).await
    }

    /// Swaps `config` into the proxy.
    async fn activate(
        &self,
        config: PreparedConfig,
        mesh_id: Option<MeshId>,
        is_from_disk: bool,
        canaries: Canaries,
        stamp: Option<u64>,
    ) {
        let PreparedConfig {
            compiled,
            fallback,
            last_rollback,
        } = config;
        let previous = self.active.borrow().clone();
        let revision = compiled.config.config_revision;
        for error in &compiled.rejected {
            tracing::error!(%revision, %error, "a resource keeps its previous version");
        }

        let (old, new) = (&previous.compiled.config, &compiled.config);
        dns::resolve_added(&self.dns, old, new).await;
        let listeners = self.proxy.apply(Arc::clone(new)).await;
        dns::forget_removed(&self.dns, old, new);

        let mut active = ActiveConfig {
            compiled,
            mesh_id,
            is_from_disk,
            canaries,
            last_rollback,
            stamp,
            hold: self.restrictions().hold(mesh_id, revision),
            fallback,
            listeners: previous.listeners.clone(),
            never_opened: previous.never_opened.clone(),
        };
        active.set_listeners(listener_statuses(listeners));
        active.log_failed_listeners();
        tracing::info!(%revision, listeners = active.listeners.len(), "config applied");
        self.active.send_replace(Arc::new(active));
    }

    /// Keeps the previous config, and adds a diagnostic that shows up in the status.
    fn report_panic(&self, previous: &ActiveConfig, revision: ConfigRevision) {
        let error = Diagnostic {
            resource: RESOURCE.to_owned(),
            path: String::new(),
            message: format!("the compiler panicked on config revision {revision}"),
            remedy: "report the panic in the log; this node keeps its previous config".to_owned(),
            location: None,
            is_unresolved: false,
        };
        tracing::error!(%revision, %error, "the config keeps its previous version");
        let mut active = previous.clone();
        let rejected = &mut active.compiled.rejected;
        rejected.retain(|diagnostic| diagnostic.resource != RESOURCE);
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
        let listeners = listener_statuses(self.proxy.apply(config).await);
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

/// The proxy's results, in the form that the rest of the node reads.
pub fn listener_statuses(outcomes: Vec<ListenerOutcome>) -> Vec<ListenerStatus> {
    let status = |outcome: ListenerOutcome| ListenerStatus {
        name: outcome.name,
        bind: outcome.bind,
        result: outcome.result.map_err(|error| error.to_string()),
    };
    outcomes.into_iter().map(status).collect()
}

#[cfg(test)]
mod tests;
