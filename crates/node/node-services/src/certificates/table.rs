//! The service identities of this node: who needs each, and its certificate.
//!
//! A certificate is renewed while it is needed. Afterwards it is kept until it expires, so that a
//! command can start again while no server is reachable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use mesh_identity::{Certificate, ServiceCredentials, Trust};
use node_base::state::active_config::ActiveConfig;
use proxy_config::compiled::{CompiledConfig, ResourceName};
use tls::service::{ServiceCertificates, ServiceId};
use tokio::sync::watch;

use super::revocation;
use crate::permission::{self, Candidate, LocalUser, Refusal, service_name};

pub(super) struct Table {
    /// `None` in a mesh without the built-in CA.
    pub(super) node: Option<Candidate>,
    pub(super) renewals: AtomicU64,
    pub(super) renewal_failures: AtomicU64,
    pub(super) tls: ServiceCertificates,
    active: watch::Receiver<Arc<ActiveConfig>>,
    state: watch::Sender<State>,
    /// Counts the changes of the credentials, which must be saved.
    credential_changes: watch::Sender<u64>,
}

#[derive(Default)]
pub(super) struct State {
    trust: Option<Arc<Trust>>,
    entries: BTreeMap<ServiceId, Entry>,
}

#[derive(Default)]
struct Entry {
    /// One for each hold.
    users: Vec<LocalUser>,
    credentials: Option<ServiceCredentials>,
    /// Why the last attempt to obtain a certificate failed.
    problem: Option<String>,
}

/// An identity that something on this node needs, and may have.
pub(super) struct Needed {
    pub(super) id: ServiceId,
    /// A user who may run it.
    pub(super) user: LocalUser,
    pub(super) certificate: Option<Certificate>,
    pub(super) is_usable: bool,
    pub(super) is_due: bool,
    pub(super) problem: Option<String>,
}

impl Table {
    pub(super) fn new(
        tls: ServiceCertificates,
        active: watch::Receiver<Arc<ActiveConfig>>,
        node: Option<Candidate>,
    ) -> Self {
        Self {
            node,
            renewals: AtomicU64::default(),
            renewal_failures: AtomicU64::default(),
            tls,
            active,
            state: watch::Sender::default(),
            credential_changes: watch::Sender::default(),
        }
    }

    pub(super) fn watch(&self) -> watch::Receiver<State> {
        self.state.subscribe()
    }

    pub(super) fn mesh_size(&self) -> u32 {
        let state = self.state.borrow();
        state.trust.as_ref().map_or(0, |it| it.mesh_size)
    }

    pub(super) fn watch_config(&self) -> watch::Receiver<Arc<ActiveConfig>> {
        self.active.clone()
    }

    pub(super) fn watch_credentials(&self) -> watch::Receiver<u64> {
        self.credential_changes.subscribe()
    }

    /// Whether the active config lets `user` run `service` on this node.
    pub(super) fn permits(&self, service: &ResourceName, user: &LocalUser) -> Result<(), Refusal> {
        let node = self.node.as_ref().ok_or(Refusal::NoCa)?;
        permission::check(&self.config(), service, node, user)
    }

    /// Makes the proxy judge its peers by `trust` and the active config.
    pub(super) fn set_trust(&self, trust: Arc<Trust>) {
        match revocation::requirements(&trust, &self.config()) {
            Ok(requirements) => self.tls.set_trust(requirements),
            Err(error) => tracing::error!(%error, "failed to load the roots for service calls"),
        }
        self.state.send_modify(|state| state.trust = Some(trust));
    }

    pub(super) fn add_user(&self, id: ServiceId, user: LocalUser) {
        self.state
            .send_modify(|state| state.entries.entry(id).or_default().users.push(user));
    }

    pub(super) fn remove_user(&self, id: &ServiceId, user: &LocalUser) {
        self.state.send_modify(|state| {
            let Some(entry) = state.entries.get_mut(id) else {
                return;
            };
            if let Some(index) = entry.users.iter().position(|it| it == user) {
                entry.users.swap_remove(index);
            }
            if entry.users.is_empty() && entry.credentials.is_none() {
                state.entries.remove(id);
            }
        });
    }

    /// Makes the proxy use `credentials` for new connections.
    pub(super) fn install(&self, credentials: ServiceCredentials) {
        let (id, key) = (credentials.id().clone(), credentials.key().to_pem());
        self.state.send_modify(|state| {
            let entry = state.entries.entry(id.clone()).or_default();
            match self.tls.insert(id, credentials.certificate().pem(), &key) {
                Ok(()) => (entry.credentials, entry.problem) = (Some(credentials), None),
                Err(error) => entry.problem = Some(error.to_string()),
            }
        });
        self.credential_changes.send_modify(|count| *count += 1);
    }

    pub(super) fn set_problem(&self, id: ServiceId, problem: String) {
        self.state
            .send_modify(|state| state.entries.entry(id).or_default().problem = Some(problem));
    }

    pub(super) fn problem(&self, id: &ServiceId) -> Option<String> {
        self.state.borrow().entries.get(id)?.problem.clone()
    }

    pub(super) fn is_usable(&self, id: &ServiceId, now: u64) -> bool {
        let state = self.state.borrow();
        let entry = state.entries.get(id).zip(state.trust.as_deref());
        entry.is_some_and(|(entry, trust)| entry.is_usable(trust, now))
    }

    pub(super) fn is_due(&self, id: &ServiceId, now: u64) -> bool {
        let state = self.state.borrow();
        match (state.entries.get(id), &state.trust, &self.node) {
            (Some(entry), Some(trust), Some(node)) => entry.is_due(trust, node, now),
            _ => true,
        }
    }

    /// Drops the certificates that this node may no longer have, which ends their connections, and
    /// the unusable ones that nothing needs.
    pub(super) fn prune(&self, now: u64) {
        let (is_edge, root) = (self.config().services.is_edge(), LocalUser::root());
        let has_dropped = self.state.send_if_modified(|State { trust, entries }| {
            let mut has_dropped = false;
            entries.retain(|id, entry| {
                let (is_permitted, is_held) = match service_name(id) {
                    Some(name) => (self.permits(&name, &root).is_ok(), !entry.users.is_empty()),
                    None => (true, is_edge),
                };
                let is_usable = trust.as_ref().is_some_and(|it| entry.is_usable(it, now));
                let is_kept = is_permitted && (is_held || is_usable);
                if !is_kept && entry.credentials.take().is_some() {
                    self.tls.remove(id);
                    has_dropped = true;
                }
                is_held || is_kept
            });
            has_dropped
        });
        if has_dropped {
            self.credential_changes.send_modify(|count| *count += 1);
        }
    }

    /// The identities that permitted users hold, and `edge` if a listener routes to a Service.
    pub(super) fn needed(&self, now: u64) -> Vec<Needed> {
        let state = self.state.borrow();
        let (Some(trust), Some(node)) = (&state.trust, &self.node) else {
            return Vec::new();
        };
        let held = state.entries.iter().filter_map(|(id, entry)| {
            let name = service_name(id)?;
            let mut users = entry.users.iter();
            let user = users.find(|user| self.permits(&name, user).is_ok())?;
            Some((id.clone(), user.clone()))
        });
        let is_edge = self.config().services.is_edge();
        let edge = is_edge.then(|| (ServiceId::Edge, LocalUser::root()));
        let empty = Entry::default();
        let describe = |(id, user): (ServiceId, LocalUser)| {
            let entry = state.entries.get(&id).unwrap_or(&empty);
            Needed {
                id,
                user,
                certificate: (entry.credentials.as_ref()).map(|it| it.certificate().clone()),
                is_usable: entry.is_usable(trust, now),
                is_due: entry.is_due(trust, node, now),
                problem: entry.problem.clone(),
            }
        };
        held.chain(edge).map(describe).collect()
    }

    /// When the newest certificate of a service that runs on this node becomes valid.
    pub(super) fn valid_from(&self) -> Option<u64> {
        let state = self.state.borrow();
        let held = (state.entries.values()).filter(|entry| !entry.users.is_empty());
        let credentials = held.filter_map(|entry| entry.credentials.as_ref());
        credentials.map(|it| it.certificate().not_before()).max()
    }

    /// The certificate with which listeners call Services, if they do.
    pub(super) fn edge_certificate(&self) -> Option<Certificate> {
        let is_edge = self.config().services.is_edge();
        let state = self.state.borrow();
        let entry = state.entries.get(&ServiceId::Edge).filter(|_| is_edge)?;
        Some(entry.credentials.as_ref()?.certificate().clone())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.borrow().entries.is_empty()
    }

    pub(super) fn credentials(&self) -> Vec<ServiceCredentials> {
        let state = self.state.borrow();
        let entries = state.entries.values();
        entries.filter_map(|it| it.credentials.clone()).collect()
    }

    fn config(&self) -> Arc<CompiledConfig> {
        Arc::clone(&self.active.borrow().compiled.config)
    }
}

impl Entry {
    fn is_usable(&self, trust: &Trust, now: u64) -> bool {
        let credentials = self.credentials.as_ref();
        credentials.is_some_and(|it| it.is_trusted(trust) && it.certificate().is_valid_at(now))
    }

    /// Peers judge a node by the labels in its certificate, which a server's flags can change.
    fn is_due(&self, trust: &Trust, node: &Candidate, now: u64) -> bool {
        self.credentials.as_ref().is_none_or(|it| {
            let labels = it.certificate().holder().map(|holder| &holder.labels);
            it.needs_renewal(trust, now) || labels != Some(&node.labels)
        })
    }
}
