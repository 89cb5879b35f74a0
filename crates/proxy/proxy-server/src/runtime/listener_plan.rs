//! Plans which listeners are served at which addresses under a new config.
//!
//! A listener whose new address cannot be bound keeps its old one. This module binds sockets but
//! never closes them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use proxy_config::compiled::{CompiledConfig, Listener, ResourceName};
use tls::ServerContext;

use crate::certificates::ListenerAcceptors;
use crate::context::ListenerRole;
use crate::net::bind::{
    BindAddress, BindError, ListenSocket, SharedPorts, Transport, is_shareable,
};
use crate::runtime::dual_stack::{Wanted, is_http3_twin, twin_names, with_twins};

/// The result of applying one listener of a config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerOutcome {
    /// The listener's name.
    pub name: ResourceName,
    /// The configured address.
    pub bind: SocketAddr,
    /// The bound address, which has the actual port if port 0 was configured. After an error the
    /// listener keeps serving at its previous address, if it had one.
    pub result: Result<SocketAddr, BindError>,
}

/// A listener that is bound and served.
#[derive(Debug, Clone)]
pub(super) struct BoundListener {
    /// The name in `config`, unless this is a twin.
    pub(super) name: ResourceName,
    /// The address in the config.
    pub(super) configured: BindAddress,
    /// The address of the sockets.
    pub(super) bound: BindAddress,
    pub(super) config: Arc<Listener>,
    pub(super) role: ListenerRole,
    pub(super) acceptor: Option<Arc<ServerContext>>,
    /// An address for which this listener closed its sockets and which it then failed to bind. The
    /// sockets are not closed for it again.
    pub(super) failed_move: Option<BindAddress>,
}

/// Newly bound sockets, at least one per worker for each address.
pub(super) type NewSockets = Vec<(BindAddress, Vec<ListenSocket>)>;

/// The listener changes for one config.
pub(super) struct ListenerPlan {
    /// The listeners that will be served.
    pub(super) active: Vec<BoundListener>,
    pub(super) opened: NewSockets,
    /// Listeners whose address is in use, possibly by a socket of ours that is about to close.
    pub(super) blocked: Vec<Blocked>,
    pub(super) shared_ports: SharedPorts,
    failed: Vec<(ResourceName, SocketAddr, BindError)>,
    configured: Vec<(ResourceName, SocketAddr)>,
    acceptors: ListenerAcceptors,
}

/// A listener that is waiting for its address to be freed.
pub(super) struct Blocked {
    /// The listener at its new address.
    next: BoundListener,
    /// The listener at its previous address, which is restored if the new one cannot be bound.
    old: Option<BoundListener>,
}

impl ListenerPlan {
    pub(super) fn new(
        before: &[BoundListener],
        config: &CompiledConfig,
        acceptors: ListenerAcceptors,
        shared_ports: SharedPorts,
        workers: usize,
    ) -> Self {
        let mut plan = Self {
            active: Vec::new(),
            opened: Vec::new(),
            blocked: Vec::new(),
            shared_ports,
            failed: Vec::new(),
            configured: config
                .listeners
                .values()
                .map(|it| (it.name.clone(), it.bind))
                .collect(),
            acceptors,
        };
        let wanted = &with_twins(config);
        for (name, listener) in wanted {
            // A twin does not open or move without its listener.
            if plan.error_of(&listener.name).is_some() {
                continue;
            }
            let address = listener.bind;
            let configured = bind_address(name, listener);
            let old = || unclaimed(name, before, wanted);
            let duplicate = plan
                .active
                .iter()
                .find(|other| other.configured == configured && address.port() != 0);
            if let Some(duplicate) = duplicate {
                let error = BindError::Conflict {
                    address,
                    other_listener: duplicate.name.to_string(),
                };
                plan.failed.push((name.clone(), address, error));
                continue;
            }
            if let Some(Err(error)) = plan.acceptors.get(name) {
                let error = BindError::Tls(error.clone());
                plan.failed.push((name.clone(), address, error));
                plan.active.extend(old());
                continue;
            }
            let kept = before.iter().find(|old| {
                old.configured == configured && (address.port() != 0 || old.name == *name)
            });
            match kept {
                Some(kept) if kept.config.is_udp() == listener.is_udp() => {
                    plan.keep(name, listener, kept.bound)
                }
                // HTTP/3 and UDP proxying cannot take over each other's sockets.
                Some(_) => {
                    let next = plan.bound_at(name, listener, configured);
                    plan.blocked.push(Blocked { next, old: None });
                }
                None => plan.open(name, listener, before, old(), workers),
            }
        }
        plan.keep_twins_of_failed(before, wanted);
        plan
    }

    /// A listener that stays at its previous address keeps the twins that it had there.
    fn keep_twins_of_failed(&mut self, before: &[BoundListener], wanted: &Wanted) {
        let names = self
            .failed
            .iter()
            .flat_map(|(name, ..)| twin_names(name).map(|twin| (name, twin)));
        let twins = names.filter_map(|(name, twin)| {
            let kept = self
                .active
                .iter()
                .find(|it| it.name == *name && it.config.name == *name)?;
            let twin = unclaimed(&twin, before, wanted)?;
            let is_needed = match is_http3_twin(&twin.name) {
                true => kept.config.has_http3(),
                false => twin.bound.transport == kept.bound.transport,
            };
            is_needed.then(|| BoundListener {
                config: kept.config.clone(),
                acceptor: kept.acceptor.clone(),
                ..twin
            })
        });
        let twins: Vec<_> = twins.collect();
        self.active.extend(twins);
    }

    fn error_of(&self, name: &ResourceName) -> Option<&BindError> {
        let failed = self.failed.iter().find(|(failed, ..)| failed == name);
        failed.map(|(.., error)| error)
    }

    /// Binds the listener's address, or marks the listener as blocked. On failure it falls back to
    /// `old`.
    fn open(
        &mut self,
        name: &ResourceName,
        listener: &Arc<Listener>,
        before: &[BoundListener],
        old: Option<BoundListener>,
        workers: usize,
    ) {
        let next = self.bound_at(name, listener, bind_address(name, listener));
        let configured = next.configured;
        // The fallback has the old address and the new config.
        let old = old.map(|old| match old.bound.transport == configured.transport {
            true => BoundListener {
                config: listener.clone(),
                acceptor: next.acceptor.clone(),
                ..old
            },
            false => old,
        });
        // A UDP listener that was closed earlier may still be draining sessions on this address.
        let conflicts = |other: &BoundListener| other.bound.overlaps(configured);
        let may_be_freed = configured.transport == Transport::Udp || before.iter().any(conflicts);
        let failed_before = old
            .as_ref()
            .is_some_and(|old| old.failed_move == Some(configured));
        match self.shared_ports.bind(configured, workers) {
            Ok((bound, sockets)) => {
                self.opened.push((bound, sockets));
                self.active.push(BoundListener { bound, ..next });
            }
            Err(BindError::InUse(_))
                if may_be_freed && !failed_before && is_shareable(configured) =>
            {
                // Keep serving at the old address in the meantime, unless that is the conflict.
                let stays = old.iter().filter(|old| !conflicts(old));
                self.active.extend(stays.cloned());
                self.blocked.push(Blocked { next, old });
            }
            Err(error) => {
                self.failed.push((name.clone(), listener.bind, error));
                self.active.extend(old);
            }
        }
    }

    fn keep(&mut self, name: &ResourceName, listener: &Arc<Listener>, bound: BindAddress) {
        self.active.push(self.bound_at(name, listener, bound));
    }

    /// The listener with its new config, bound to `bound`.
    fn bound_at(
        &self,
        name: &ResourceName,
        listener: &Arc<Listener>,
        bound: BindAddress,
    ) -> BoundListener {
        BoundListener {
            name: name.clone(),
            configured: bind_address(name, listener),
            bound,
            config: listener.clone(),
            role: ListenerRole::Edge,
            acceptor: self.acceptor(&listener.name),
            failed_move: None,
        }
    }

    /// The acceptor that was loaded for this listener.
    fn acceptor(&self, name: &ResourceName) -> Option<Arc<ServerContext>> {
        self.acceptors.get(name)?.as_ref().ok().cloned()
    }

    /// The acceptors of the listeners that will be served.
    pub(super) fn active_acceptors(&self) -> BTreeMap<ResourceName, Arc<ServerContext>> {
        let active = self.active.iter();
        let acceptors = active
            .filter_map(|active| Some((active.config.name.clone(), active.acceptor.clone()?)));
        acceptors.collect()
    }

    /// The addresses in `before` that are no longer served.
    pub(super) fn closing(&self, before: &[BoundListener]) -> Vec<BindAddress> {
        let stays = |bound| self.active.iter().any(|active| active.bound == bound);
        let addresses = before.iter().map(|old| old.bound);
        addresses.filter(|bound| !stays(*bound)).collect()
    }

    /// The addresses that blocked listeners are waiting for. Draining sessions must release them.
    pub(super) fn awaited(&self) -> Vec<BindAddress> {
        self.blocked.iter().map(|it| it.next.bound).collect()
    }

    /// Binds the blocked listeners. One that fails again is queued for its old address, if that was
    /// closed.
    pub(super) fn open_blocked(&mut self, workers: usize) -> NewSockets {
        let mut opened = Vec::new();
        for Blocked { next, old } in std::mem::take(&mut self.blocked) {
            match self.shared_ports.bind(next.bound, workers) {
                Ok((bound, sockets)) => {
                    opened.push((bound, sockets));
                    self.active.retain(|active| active.name != next.name);
                    self.active.push(BoundListener { bound, ..next });
                }
                Err(error) => {
                    let name = next.name;
                    if self.error_of(&name).is_none() {
                        self.failed.push((name.clone(), next.config.bind, error));
                    }
                    let is_still_bound = self.active.iter().any(|active| active.name == name);
                    let restored = old.filter(|_| !is_still_bound).map(|old| BoundListener {
                        failed_move: Some(next.bound),
                        ..old
                    });
                    self.blocked
                        .extend(restored.map(|next| Blocked { next, old: None }));
                }
            }
        }
        opened
    }

    pub(super) fn outcomes(&self) -> Vec<ListenerOutcome> {
        let outcome = |(name, bind): &(ResourceName, SocketAddr)| {
            let twin_error = |twin| match self.error_of(&twin)? {
                BindError::InUse(address) if is_http3_twin(&twin) => {
                    Some(BindError::Http3InUse(*address))
                }
                error => Some(error.clone()),
            };
            let failed = self
                .error_of(name)
                .cloned()
                .or_else(|| twin_names(name).into_iter().find_map(twin_error));
            let active = self.active.iter().find(|active| active.name == *name);
            let result = match (failed, active) {
                (Some(error), _) => Err(error),
                (None, Some(active)) => Ok(active.bound.address),
                (None, None) => Err(BindError::InUse(*bind)),
            };
            ListenerOutcome {
                name: name.clone(),
                bind: *bind,
                result,
            }
        };
        self.configured.iter().map(outcome).collect()
    }
}

/// The listener's previous binding, unless the new config gives that address to another listener.
fn unclaimed(
    name: &ResourceName,
    before: &[BoundListener],
    wanted: &Wanted,
) -> Option<BoundListener> {
    let old = before.iter().find(|old| old.name == *name)?;
    let mut others = wanted.iter().filter(|(other, _)| *other != name);
    let is_claimed = others.any(|(other, it)| bind_address(other, it).overlaps(old.bound));
    (!is_claimed).then(|| old.clone())
}

/// The listener's configured address.
fn bind_address(name: &ResourceName, listener: &Listener) -> BindAddress {
    let transport = match listener.is_udp() || is_http3_twin(name) {
        true => Transport::Udp,
        false => Transport::Tcp,
    };
    BindAddress {
        transport,
        address: listener.bind,
    }
}
