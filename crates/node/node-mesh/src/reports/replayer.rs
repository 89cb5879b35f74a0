//! Compiles a proposed change for this node, and has the proxy replay its sample through it.

use std::sync::Arc;
use std::time::Duration;

use mesh_report::report::{InstanceSettings, NodeImpact, Proposal};
use node_base::blocking;
use node_base::state::active_config::ActiveConfig;
use proxy_config::compiled::TargetNode;
use proxy_config::migration::{migrate, source_edition};
use proxy_config::{Change, Compiled, compile};
use proxy_server::ProxyServer;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::restarts;

/// The replays that run at once, so that dry runs cannot take the proxy's CPUs.
const REPLAYS_MAX: usize = 2;
/// How long a proposal waits for one of those to end.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a proposal waits for this node to apply the change before it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Cheap to clone.
#[derive(Clone)]
pub struct Replayer {
    proxy: Arc<ProxyServer>,
    active: watch::Receiver<Arc<ActiveConfig>>,
    target: Arc<TargetNode>,
    permits: Arc<Semaphore>,
}

/// Why a node did not replay its sample. The text follows the node's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplayError {
    #[error("has pinned or quarantined a config")]
    Held,
    #[error("has not applied the current config")]
    Behind,
    #[error("is busy with other dry runs")]
    Busy,
    #[error("cannot apply the change to the config that it runs")]
    Rejected,
    #[error("failed to replay its sample; see its log")]
    Panicked,
}

impl Replayer {
    pub fn new(
        proxy: Arc<ProxyServer>,
        active: watch::Receiver<Arc<ActiveConfig>>,
        target: TargetNode,
    ) -> Self {
        Self {
            proxy,
            active,
            target: Arc::new(target),
            permits: Arc::new(Semaphore::new(REPLAYS_MAX)),
        }
    }

    pub(super) async fn replay(
        mut self,
        proposal: Proposal,
        instances: Vec<InstanceSettings>,
    ) -> Result<NodeImpact, ReplayError> {
        if self.active.borrow().hold.is_some() {
            return Err(ReplayError::Held);
        }
        let caught_up = (self.active).wait_for(|it| it.revision() >= proposal.revision_min);
        if timeout(CATCH_UP_TIMEOUT, caught_up).await.is_err() {
            return Err(ReplayError::Behind);
        }
        let permit = timeout(QUEUE_TIMEOUT, self.permits.acquire_owned()).await;
        let permit = permit.map_err(|_| ReplayError::Busy)?;
        let active = self.active.borrow().clone();
        // Blocking work outlives a caller that times out, so a task holds the permit.
        let replaying = tokio::spawn(async move {
            let _permit = permit;
            let (old, connect_time) = (Arc::clone(&active.compiled.config), proposal.connect_time);
            let new = blocking::run(move || proposed(&active.compiled, &proposal, &self.target));
            let new = new.await?.config;
            let instances = restarts::predict(&instances, &old, &new);
            Ok(NodeImpact {
                instances,
                ..self.proxy.impact(old, new, connect_time).await
            })
        });
        replaying.await.map_err(|_| ReplayError::Panicked)?
    }
}

/// The config that this node would run. The cost is proportional to the change.
fn proposed(
    running: &Compiled,
    proposal: &Proposal,
    target: &TargetNode,
) -> Result<Compiled, ReplayError> {
    let mut resources = running.applied().clone();
    resources.apply(proposal.changes.iter().map(|(key, value)| Change {
        key: key.as_bytes(),
        value: value.as_deref().map(str::as_bytes),
        mod_revision: 0,
    }));
    let resources = migrate(&resources, source_edition(running.applied()));
    let revision = running.config.config_revision;
    let compiled = compile(&resources, target, Some(running), revision);
    // A rejected resource keeps its previous version, and so would seem to have no impact.
    match compiled.rejected.is_empty() {
        true => Ok(compiled),
        false => Err(ReplayError::Rejected),
    }
}
