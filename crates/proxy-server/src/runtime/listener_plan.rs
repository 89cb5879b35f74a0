//! Which listeners are served where, for a config that is about to come into force.
//!
//! Owns what becomes of a listener whose new address cannot be had: it goes on where it was. Binds sockets,
//! and never closes one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use proxy_config::compiled::{CompiledConfig, Listener, ResourceName};
use tls::Listening;

use super::server::{Active, ListenerOutcome, Opened};
use crate::certificates::ListenersTls;
use crate::net::bind::{BindError, Place, Transport, bind, is_only_ours};

/// What is to be done for a config.
pub(super) struct Plan {
    /// What will be served.
    pub(super) active: Vec<Active>,
    pub(super) opened: Opened,
    /// Listeners whose address is in use, perhaps by one that is about to close.
    pub(super) blocked: Vec<Blocked>,
    failed: Vec<(ResourceName, SocketAddr, BindError)>,
    asked: Vec<(ResourceName, SocketAddr)>,
    tls: ListenersTls,
}

/// A listener that waits for an address.
pub(super) struct Blocked {
    /// What it is to be there.
    next: Active,
    /// What it was before, and is again if that comes to nothing.
    old: Option<Active>,
}

impl Plan {
    pub(super) fn new(
        before: &[Active],
        (config, tls): (&CompiledConfig, ListenersTls),
        workers: usize,
    ) -> Self {
        let mut plan = Self {
            active: Vec::new(),
            opened: Vec::new(),
            blocked: Vec::new(),
            failed: Vec::new(),
            asked: Vec::new(),
            tls,
        };
        for (name, listener) in &config.listeners {
            let address = listener.bind;
            let asked = place(listener);
            plan.asked.push((name.clone(), address));
            let old = || unclaimed(name, before, config);
            let twin = plan
                .active
                .iter()
                .find(|a| a.asked == asked && address.port() != 0);
            if let Some(twin) = twin {
                let by = twin.name.to_string();
                let error = BindError::Conflict { address, by };
                plan.failed.push((name.clone(), address, error));
                continue;
            }
            if let Some(Err(fault)) = plan.tls.get(name) {
                let error = BindError::Tls(fault.clone());
                plan.failed.push((name.clone(), address, error));
                plan.active.extend(old());
                continue;
            }
            let kept = before
                .iter()
                .find(|known| known.asked == asked && (address.port() != 0 || known.name == *name));
            if let Some(kept) = kept {
                plan.serve(name, listener, kept.place);
                continue;
            }
            plan.open(name, listener, before, old(), workers);
        }
        plan
    }

    /// Binds its address, or finds out what it has to wait for. If that comes to nothing it goes on as `old`.
    fn open(
        &mut self,
        name: &ResourceName,
        listener: &Arc<Listener>,
        before: &[Active],
        old: Option<Active>,
        workers: usize,
    ) {
        let next = self.at(name, listener, place(listener));
        let asked = next.asked;
        // At its old address, but as what it is now.
        let old = old.map(|old| match old.place.transport == asked.transport {
            true => Active {
                listener: listener.clone(),
                tls: next.tls.clone(),
                ..old
            },
            false => old,
        });
        // One that was closed before may still answer its clients from there.
        let is_in_way = |a: &Active| a.place.overlaps(asked);
        let may_go = asked.transport == Transport::Udp || before.iter().any(is_in_way);
        let in_vain = old.as_ref().is_some_and(|old| old.in_vain == Some(asked));
        match bind(asked, workers) {
            Ok((place, sockets)) => {
                self.opened.push((place, sockets));
                self.active.push(Active { place, ..next });
            }
            Err(BindError::InUse(_)) if may_go && !in_vain && is_only_ours(asked) => {
                // Meanwhile, too, if it is not in its own way.
                let stays = old.iter().filter(|old| !is_in_way(old));
                self.active.extend(stays.cloned());
                self.blocked.push(Blocked { next, old });
            }
            Err(error) => {
                self.failed.push((name.clone(), listener.bind, error));
                self.active.extend(old);
            }
        }
    }

    fn serve(&mut self, name: &ResourceName, listener: &Arc<Listener>, at: Place) {
        self.active.push(self.at(name, listener, at));
    }

    /// The listener as it should be, at this place.
    fn at(&self, name: &ResourceName, listener: &Arc<Listener>, at: Place) -> Active {
        Active {
            name: name.clone(),
            asked: place(listener),
            place: at,
            listener: listener.clone(),
            tls: self.listener_tls(name),
            in_vain: None,
        }
    }

    /// What was loaded for it.
    fn listener_tls(&self, name: &ResourceName) -> Option<Arc<Listening>> {
        self.tls.get(name)?.as_ref().ok().cloned()
    }

    /// The certificates that will be shown.
    pub(super) fn listening(&self) -> BTreeMap<ResourceName, Arc<Listening>> {
        let active = self.active.iter();
        let shown = active.filter_map(|one| Some((one.name.clone(), one.tls.clone()?)));
        shown.collect()
    }

    /// Where was served before and is not any more.
    pub(super) fn closing(&self, before: &[Active]) -> Vec<Place> {
        let stays = |place| self.active.iter().any(|active| active.place == place);
        let places = before.iter().map(|known| known.place);
        places.filter(|place| !stays(*place)).collect()
    }

    /// What is blocked wants these places, whoever still answers from there.
    pub(super) fn wanted(&self) -> Vec<Place> {
        self.blocked.iter().map(|it| it.next.place).collect()
    }

    /// Binds what was blocked. What still is waits for its old address, if that was closed for it.
    pub(super) fn open_blocked(&mut self, workers: usize) -> Opened {
        let mut opened = Vec::new();
        for Blocked { next, old } in std::mem::take(&mut self.blocked) {
            match bind(next.place, workers) {
                Ok((place, sockets)) => {
                    opened.push((place, sockets));
                    self.active.retain(|active| active.name != next.name);
                    self.active.push(Active { place, ..next });
                }
                Err(error) => {
                    let name = next.name;
                    if !self.failed.iter().any(|(failed, ..)| *failed == name) {
                        self.failed.push((name.clone(), next.listener.bind, error));
                    }
                    let goes_on = self.active.iter().any(|active| active.name == name);
                    let back = old.filter(|_| !goes_on).map(|old| Active {
                        in_vain: Some(next.place),
                        ..old
                    });
                    self.blocked
                        .extend(back.map(|next| Blocked { next, old: None }));
                }
            }
        }
        opened
    }

    pub(super) fn outcomes(&self) -> Vec<ListenerOutcome> {
        let outcome = |(name, bind): &(ResourceName, SocketAddr)| {
            let failed = self.failed.iter().find(|(failed, ..)| failed == name);
            let active = self.active.iter().find(|active| active.name == *name);
            let result = match (failed, active) {
                (Some((_, _, error)), _) => Err(error.clone()),
                (None, Some(active)) => Ok(active.place.address),
                (None, None) => Err(BindError::InUse(*bind)),
            };
            ListenerOutcome {
                name: name.clone(),
                bind: *bind,
                result,
            }
        };
        self.asked.iter().map(outcome).collect()
    }
}

/// What a listener was before, unless another one wants to be there now.
fn unclaimed(name: &ResourceName, before: &[Active], config: &CompiledConfig) -> Option<Active> {
    let old = before.iter().find(|known| known.name == *name)?;
    let mut others = config.listeners.iter().filter(|(other, _)| *other != name);
    let is_wanted = others.any(|(_, it)| place(it).overlaps(old.place));
    (!is_wanted).then(|| old.clone())
}

/// Where a listener wants to be.
fn place(listener: &Listener) -> Place {
    let transport = match listener.is_udp() {
        true => Transport::Udp,
        false => Transport::Tcp,
    };
    Place {
        transport,
        address: listener.bind,
    }
}
