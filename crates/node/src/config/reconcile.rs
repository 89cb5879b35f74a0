//! From the newest image to the running proxy: compiles what changed, swaps it in, remembers it.
//!
//! Owns the config in force on this node. Never refuses as a whole: a resource that fails keeps its
//! previous version, the rest applies. Never goes back behind its last-known-good: an older image of
//! the same mesh (a log that is still being replayed) is waited out, and so is the past of a mesh by
//! a node that has just joined it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::{ConfigRevision, MeshId};
use proxy_config::compiled::CompiledConfig;
use proxy_config::{Compiled, ConfigSet, Diagnostic, compile};
use proxy_server::ListenerOutcome;
use store_mvcc::Image;
use store_raft::Store;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

use crate::api::readiness::NeverOpened;
use crate::discovery::dns;
use crate::last_known_good::{LastKnownGood, LoadError};
use crate::options::NodeOptions;
use crate::runtime::parts::{Parts, target};
use crate::state::images::{ImageStream, VerifiedImage};

/// How often a listener that could not be opened is tried again: its port may be free by then.
const RETRY_LISTENERS: Duration = Duration::from_secs(2);

/// How long a node that joins waits for the newest config before an older one has to do.
const CATCH_UP: Duration = Duration::from_secs(10);

/// The config that the proxy of this node runs.
pub(crate) struct InForce {
    /// Compiled, with what it could not bring into force.
    pub(crate) compiled: Compiled,
    /// What became of each listener.
    pub(crate) listeners: Vec<ListenerOutcome>,
    /// Those of them that have never been open.
    pub(crate) never_opened: NeverOpened,
    /// The mesh whose config it is.
    pub(crate) mesh_id: Option<MeshId>,
    /// It is the last-known-good, not yet compared with the store: what was refused is not known.
    from_disk: bool,
}

/// What the disk holds from the last run, compiled; an empty config on a new node.
pub(crate) fn from_disk(options: &NodeOptions) -> Result<InForce, LoadError> {
    let kept = LastKnownGood::load(&options.data_dir)?.unwrap_or_default();
    let pairs = kept
        .resources
        .iter()
        .map(|(key, value)| (key.as_bytes(), value.as_bytes(), 0));
    let set = ConfigSet::from_pairs(pairs);
    let compiled = compile(&set, &target(options), None, kept.config_revision);
    Ok(InForce {
        compiled,
        listeners: Vec::new(),
        never_opened: NeverOpened::default(),
        mesh_id: kept.mesh_id,
        from_disk: true,
    })
}

/// An empty config, for a node whose disk holds none that can be used.
pub(crate) fn nothing(options: &NodeOptions) -> InForce {
    let compiled = compile(
        &ConfigSet::default(),
        &target(options),
        None,
        ConfigRevision::default(),
    );
    InForce {
        compiled,
        listeners: Vec::new(),
        never_opened: NeverOpened::default(),
        mesh_id: None,
        from_disk: true,
    }
}

/// Follows the store's images for as long as this node runs.
pub(crate) async fn follow(parts: Arc<Parts>) {
    let mut retry = Retry::new(&parts);
    let store = opened(&parts, &mut retry).await;
    let serves = parts.has_config() || store.image().config_revision().0 > 0;
    if !serves {
        skip_history(store.images(), store.caught_up(), CATCH_UP).await;
    }
    let mut images = ImageStream::of(&store);
    // A revision that ended the compiler would do so again.
    let mut broke = None;
    loop {
        tokio::select! {
            VerifiedImage { image, repaired: healed } = images.next(&parts) => {
                // What came from the damaged state is looked at again, whatever its revision.
                if healed {
                    parts.committed.invalidate();
                }
                let revision = image.config_revision();
                let is_news = is_news(&parts, &image) && broke != Some(revision);
                if is_news || (healed && revision.0 > 0) {
                    let done = bring_into_force(&parts, image).await;
                    broke = done.is_err().then_some(revision);
                }
            }
            () = retry.due(), if some_failed(&parts) => retry_listeners(&parts).await,
        }
    }
}

/// When what failed is tried again. It outlives each wait, so writes to the store do not postpone it.
struct Retry {
    timer: Interval,
    data_keys: watch::Receiver<usize>,
}

impl Retry {
    fn new(parts: &Parts) -> Self {
        let mut timer = tokio::time::interval(RETRY_LISTENERS);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let data_keys = parts.data_keys.changes();
        Self { timer, data_keys }
    }

    /// Waits for the timer, or for a data key that may open a Secret.
    async fn due(&mut self) {
        tokio::select! {
            _ = self.timer.tick() => {}
            Ok(()) = self.data_keys.changed() => {}
        }
    }
}

/// A node that serves nothing yet gets all configs of the past, one after the other, before it gets
/// the one that counts: it waits until it has `caught_up`, for at most `limit` from the first one on.
async fn skip_history(
    mut images: watch::Receiver<Image>,
    caught_up: impl Future<Output = ()>,
    limit: Duration,
) {
    let first = images.wait_for(|image| image.config_revision().0 > 0);
    let start = first.await.is_ok();
    if start && tokio::time::timeout(limit, caught_up).await.is_err() {
        tracing::warn!("this node is far behind; it serves the config that it has so far");
    }
}

/// Waits for the store, however long it takes to open. Listeners do not wait for it.
async fn opened(parts: &Arc<Parts>, retry: &mut Retry) -> Store {
    loop {
        tokio::select! {
            store = parts.opened() => return store,
            () = retry.due(), if some_failed(parts) => retry_listeners(parts).await,
        }
    }
}

fn some_failed(parts: &Parts) -> bool {
    let active = parts.active.borrow();
    active.listeners.iter().any(|item| item.result.is_err())
}

fn is_news(parts: &Parts, image: &Image) -> bool {
    let active = parts.active.borrow();
    let running = active.compiled.config.config_revision;
    let newest = image.config_revision();
    if active.mesh_id != parts.data.mesh() {
        return newest.0 > 0;
    }
    newest > running || (active.from_disk && newest == running && newest.0 > 0)
}

/// The compiler ended in a panic.
struct Broke;

/// Compiles `image`, or a newer one, for this node and swaps it in.
async fn bring_into_force(parts: &Arc<Parts>, image: Image) -> Result<(), Broke> {
    let previous = parts.active.borrow().clone();
    if previous.mesh_id != parts.data.mesh() {
        parts.committed.invalidate();
    }
    let (target, revision) = (target(&parts.options), image.config_revision());
    // A large config takes a while: not on a thread that others wait for.
    let (before, committed) = (previous.compiled.clone(), parts.committed.clone());
    let compiling = tokio::task::spawn_blocking(move || {
        let newest = committed.at_least(&image).clone();
        let (before, revision) = (Some(&before), newest.config_revision);
        if newest.checked.is_same_as(&newest.set) {
            newest.checked.compile(&target, before, revision)
        } else {
            compile(&newest.set, &target, before, revision)
        }
    });
    let Ok(compiled) = compiling.await else {
        parts.committed.invalidate();
        keep_previous(parts, &previous, revision);
        return Err(Broke);
    };
    let revision = compiled.config.config_revision;
    for error in &compiled.rejected {
        tracing::error!(%revision, fault = %error, "a resource keeps its previous version");
    }
    let before = &previous.compiled.config;
    dns::resolve_added(&parts.names, before, &compiled.config).await;
    let listeners = parts.proxy.apply(Arc::clone(&compiled.config)).await;
    dns::forget_removed(&parts.names, before, &compiled.config);
    tell_failed(&listeners);
    tracing::info!(%revision, listeners = listeners.len(), "config in force");
    let mesh_id = parts.data.mesh();
    let active = InForce {
        compiled,
        never_opened: previous.never_opened.after(&previous.listeners, &listeners),
        listeners,
        mesh_id,
        from_disk: false,
    };
    parts.active.send_replace(Arc::new(active));
    parts.publish();
    Ok(())
}

/// What a fault of the compiler itself is told of.
const COMPILER: &str = "config";

/// The compiler itself failed: everything stays as it is, and the node says so.
fn keep_previous(parts: &Parts, previous: &InForce, revision: ConfigRevision) {
    let error = Diagnostic {
        resource: COMPILER.to_owned(),
        path: String::new(),
        message: format!("compiling config revision {revision} ended in a panic"),
        remedy: "report the log line above; this node keeps the config before".to_owned(),
        location: None,
    };
    tracing::error!(%revision, fault = %error, "the config keeps its previous version");
    let mut compiled = previous.compiled.clone();
    compiled.rejected.retain(|known| known.resource != COMPILER);
    compiled.rejected.push(error);
    let (listeners, mesh_id) = (previous.listeners.clone(), previous.mesh_id);
    let from_disk = previous.from_disk;
    parts.active.send_replace(Arc::new(InForce {
        compiled,
        never_opened: previous.never_opened.clone(),
        listeners,
        mesh_id,
        from_disk,
    }));
    parts.publish();
}

/// How long until a save that failed is tried again.
const SAVE_RETRY: Duration = Duration::from_secs(5);

/// Keeps the last-known-good on disk up to date, for as long as this node runs. Behind the swap: a
/// slow disk delays no config.
pub(crate) async fn save(parts: Arc<Parts>) {
    let mut active = parts.active.subscribe();
    // Not by its revision: what comes from a damaged state has the same as what heals it.
    let mut saved: Option<(_, Arc<CompiledConfig>)> = None;
    loop {
        let newest = active.borrow_and_update().clone();
        let revision = (newest.mesh_id, newest.compiled.config.config_revision);
        let config = newest.compiled.config.clone();
        let is_saved = saved
            .as_ref()
            .is_some_and(|(mesh, known)| *mesh == newest.mesh_id && Arc::ptr_eq(known, &config));
        let mut failed = false;
        if !newest.from_disk && !is_saved {
            let saving = Arc::clone(&parts);
            let save = move || {
                let resources = newest.compiled.applied();
                saving.disk_copy.save(resources, revision)
            };
            match tokio::task::spawn_blocking(save).await {
                Ok(Ok(())) => saved = Some((revision.0, config)),
                Ok(Err(error)) => {
                    tracing::error!(fault = %error, "cannot save the last-known-good config; a restart would serve an older one");
                    failed = true;
                }
                Err(ended) => std::panic::resume_unwind(ended.into_panic()),
            }
        }
        tokio::select! {
            changed = active.changed() => if changed.is_err() { return std::future::pending().await },
            () = tokio::time::sleep(SAVE_RETRY), if failed => {}
        }
    }
}

/// The orderly end of [`save`]: what is started next may be an older version.
pub(crate) async fn settle(parts: &Arc<Parts>) {
    let settling = Arc::clone(parts);
    let settled = tokio::task::spawn_blocking(move || settling.disk_copy.compact()).await;
    if let Ok(Err(error)) = settled {
        tracing::warn!(fault = %error, "cannot write the last-known-good config whole; an older version of Skein would begin with an older one");
    }
}

async fn retry_listeners(parts: &Arc<Parts>) {
    if parts.stopping.load(Ordering::Relaxed) {
        return;
    }
    let active = parts.active.borrow().clone();
    let listeners = parts.proxy.apply(Arc::clone(&active.compiled.config)).await;
    if listeners == active.listeners {
        return;
    }
    if listeners.iter().all(|outcome| outcome.result.is_ok()) {
        tracing::info!("every listener is open now");
    }
    let (compiled, mesh_id) = (active.compiled.clone(), active.mesh_id);
    let from_disk = active.from_disk;
    parts.active.send_replace(Arc::new(InForce {
        compiled,
        never_opened: active.never_opened.after(&active.listeners, &listeners),
        listeners,
        mesh_id,
        from_disk,
    }));
    parts.publish();
}

/// Logs what is not open.
pub(crate) fn tell_failed(listeners: &[ListenerOutcome]) {
    for outcome in listeners {
        if let Err(error) = &outcome.result {
            tracing::error!(listener = %outcome.name, fault = %error, "a listener is not open");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use store_mvcc::{Command, Machine, Proposal, PutOp};

    use super::*;

    fn image_with_config() -> Image {
        let mut machine = Machine::new();
        let put = PutOp::new("/skein/config/default/Defaults/defaults", "{}");
        let mut proposal = Proposal::new(Command::Put(put));
        proposal.config_guard = Some(machine.image().config_revision());
        machine.apply(&proposal).result.unwrap();
        machine.image()
    }

    #[tokio::test]
    async fn a_config_of_the_past_is_held_until_the_node_has_caught_up() {
        let images = watch::Sender::new(Image::default());
        let (caught_up, told) = tokio::sync::oneshot::channel::<()>();
        let caught = async {
            let _ = told.await;
        };
        let mut held = Box::pin(skip_history(images.subscribe(), caught, Duration::MAX));
        assert!(
            tokio::time::timeout(Duration::ZERO, &mut held)
                .await
                .is_err()
        );
        images.send_replace(image_with_config());
        assert!(
            tokio::time::timeout(Duration::ZERO, &mut held)
                .await
                .is_err()
        );
        caught_up.send(()).unwrap();
        held.await;
    }

    #[tokio::test]
    async fn a_node_that_never_catches_up_serves_what_it_has() {
        let images = watch::Sender::new(image_with_config());
        skip_history(images.subscribe(), pending(), Duration::ZERO).await;
    }
}
