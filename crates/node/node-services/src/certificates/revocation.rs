//! Refuses the valid certificate of a peer whose node was removed, or may no longer run its Service.

use std::sync::Arc;

use mesh_identity::{IdentityId, Trust};
use proxy_config::compiled::CompiledConfig;
use tls::LoadError;
use tls::service::{Holder, PeerCheck, ServiceId, ServiceTrust};

use crate::permission::{self, Candidate, service_name};

/// What the proxy requires of its peers under this trust document and config.
pub(super) fn requirements(
    trust: &Arc<Trust>,
    config: &Arc<CompiledConfig>,
) -> Result<ServiceTrust, LoadError> {
    let (roots, history) = (trust.roots_pem(), trust.history_pem());
    let (removals, config) = (Arc::clone(trust), Arc::clone(config));
    let check: PeerCheck = Arc::new(move |peer| check(&removals, &config, &peer.id, &peer.node));
    ServiceTrust::new(trust.trust_domain.as_str(), &roots, &history, check)
}

pub(super) fn check(
    trust: &Trust,
    config: &CompiledConfig,
    id: &ServiceId,
    holder: &Holder,
) -> Result<(), String> {
    if trust.removals.get(IdentityId(holder.id)).is_some() {
        return Err(format!(
            "the node {} was removed from the mesh",
            holder.name
        ));
    }
    // The issuer knew a newer config, which a roll-out may hold back from this node for long.
    let is_newer = holder.config_revision > config.config_revision.0;
    // A node does not know the listeners of the others, so only the issuer checks the edge.
    let Some(service) = service_name(id).filter(|_| !is_newer) else {
        return Ok(());
    };
    let node = Candidate {
        name: holder
            .name
            .parse()
            .map_err(|_| "the peer's node name is invalid")?,
        labels: holder.labels.clone(),
    };
    let permitted = permission::check_peer(config, &service, &node);
    permitted.map(drop).map_err(|it| it.to_string())
}
