//! Gives the processes of a static instance's user the identity of its service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nix::unistd::User;
use node_base::blocking;
use node_base::state::active_config::ActiveConfig;
use proxy_config::compiled::{ResourceName, TargetNode, UnixUser};
use proxy_server::Identified;
use tokio::sync::watch;
use tokio::time::sleep;

use super::callers::CallerTable;
use crate::keys::followers::{Followers, Listing};

/// How soon a change to the machine's users is noticed.
const USER_LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// The task that follows the config. The task of each static instance holds its certificate.
pub(super) struct StaticCallers {
    pub(super) node: TargetNode,
    pub(super) active: watch::Receiver<Arc<ActiveConfig>>,
    pub(super) callers: Arc<CallerTable>,
}

/// The identity of one user. Dropping it closes the user's connections.
struct Grant {
    service: ResourceName,
    revoked: watch::Sender<bool>,
    _listing: Listing,
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.revoked.send_replace(true);
    }
}

impl StaticCallers {
    pub(super) async fn run(mut self) {
        let mut grants = BTreeMap::new();
        let mut known_uids = BTreeMap::new();
        loop {
            let users = self.users();
            let has_users = !users.is_empty();
            let mut services: BTreeMap<u32, Vec<ResourceName>> = BTreeMap::new();
            if has_users {
                let look_up = move || (services_by_uid(users, &mut known_uids), known_uids);
                (services, known_uids) = blocking::run(look_up).await;
            }
            grants.retain(|uid, grant: &mut Grant| {
                let all = services.get(uid).map(Vec::as_slice).unwrap_or_default();
                if all.len() > 1 {
                    let service = &grant.service;
                    tracing::warn!(
                        %service,
                        uid,
                        "a user lost its service identity, because several Services name it"
                    );
                }
                all == std::slice::from_ref(&grant.service)
            });
            let followers = &self.callers.followers;
            let identities = (services.into_iter())
                .map(|(uid, services)| (uid, identity(uid, &services, &mut grants, followers)));
            self.callers.set_statics(identities.collect());
            tokio::select! {
                Ok(()) = self.active.changed() => {}
                () = sleep(USER_LOOKUP_INTERVAL), if has_users => {}
                else => return,
            }
        }
    }

    /// The Services that name a user, and have a static instance on this node.
    fn users(&mut self) -> Vec<(ResourceName, UnixUser)> {
        let config = Arc::clone(&self.active.borrow_and_update().compiled.config);
        let TargetNode { node, labels, .. } = &self.node;
        (config.services.values())
            .filter(|service| service.static_instances_on(node, labels).next().is_some())
            .filter_map(|service| Some((service.name.clone(), service.user.clone()?)))
            .collect()
    }
}

/// Looks the users up, which blocks. If a lookup fails, the name keeps its uid from `known`. Root
/// is left out, because most of its processes have nothing to do with any service.
fn services_by_uid(
    users: Vec<(ResourceName, UnixUser)>,
    known: &mut BTreeMap<Arc<str>, u32>,
) -> BTreeMap<u32, Vec<ResourceName>> {
    let previous = std::mem::take(known);
    let mut services: BTreeMap<u32, Vec<_>> = BTreeMap::new();
    for (service, user) in users {
        let uid = match user {
            UnixUser::Id(uid) => Some(uid),
            UnixUser::Name(name) => {
                let uid = match User::from_name(&name) {
                    Ok(user) => user.map(|user| user.uid.as_raw()),
                    Err(_) => previous.get(&name).copied(),
                };
                known.extend(uid.map(|uid| (name, uid)));
                uid
            }
        };
        if let Some(uid @ 1..) = uid {
            services.entry(uid).or_default().push(service);
        }
    }
    services
}

fn identity(
    uid: u32,
    services: &[ResourceName],
    grants: &mut BTreeMap<u32, Grant>,
    followers: &Followers,
) -> Result<Identified, String> {
    let [service] = services else {
        let names: Vec<_> = services.iter().map(ToString::to_string).collect();
        return Err(format!(
            "uid {uid} is the user of several Services ({}); give each its own user, or start \
             this process with `skein run`",
            names.join(", ")
        ));
    };
    let identified = |revoked: &watch::Sender<bool>| Identified {
        service: service.clone(),
        revoked: revoked.subscribe(),
    };
    let grant = grants.entry(uid).or_insert_with(|| {
        let revoked = watch::Sender::new(false);
        Grant {
            service: service.clone(),
            _listing: followers.add(identified(&revoked), format!("uid {uid}")),
            revoked,
        }
    });
    Ok(identified(&grant.revoked))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sole_service_of_an_ordinary_user_is_an_identity() {
        let users = [
            ("db", UnixUser::Id(1000)),
            ("a", UnixUser::Id(1001)),
            ("b", UnixUser::Id(1001)),
            ("admin", UnixUser::Name("root".into())),
            ("later", UnixUser::Name("no-such-user".into())),
        ];
        let users = users.map(|(name, user)| {
            let (namespace, name) = ("default".into(), name.into());
            (ResourceName { namespace, name }, user)
        });
        let services = services_by_uid(users.into(), &mut BTreeMap::new());
        assert_eq!(Vec::from_iter(services.keys().copied()), [1000, 1001]);

        let mut grants = BTreeMap::new();
        let shared = identity(1001, &services[&1001], &mut grants, &Followers::default());
        assert!(shared.is_err_and(|reason| reason.contains("(a, b)")));
        let sole = identity(1000, &services[&1000], &mut grants, &Followers::default()).unwrap();
        assert_eq!(sole.service.to_string(), "db");
        assert!(!*sole.revoked.borrow());
        grants.clear();
        assert!(*sole.revoked.borrow());
    }
}
