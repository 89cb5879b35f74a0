//! The clients that this process has recently refused for taking too much of a shared resource.
//!
//! The node's report carries them, and `skein doctor` names them. The resources belong to the
//! process, so the record does too.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A client is forgotten this long after its last refusal.
const RETENTION: Duration = Duration::from_secs(60);
/// The clients for each resource. A further one replaces the one with the fewest refusals.
const CLIENTS_MAX: usize = 16;
/// The addresses of one user. Further ones are not listed.
const ADDRESSES_MAX: usize = 3;
/// A longer name is truncated.
const NAME_CHARS_MAX: usize = 64;

static RECENT: Mutex<Recent> = Mutex::new(Recent(Vec::new()));

/// What the clients of a server share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// The connections of the client port.
    Connections,
    /// The memory for requests, responses and watches.
    Memory,
    /// The queue of password checks.
    Logins,
    /// The store's quota.
    Quota,
}

/// A user, or else an address, that has taken too much of one resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GreedyClient {
    /// The resource.
    pub resource: Resource,
    /// `None` for an anonymous client, which has exactly one address.
    pub user: Option<String>,
    /// Its first few addresses.
    pub addresses: Vec<IpAddr>,
    /// How often it was refused or disconnected.
    pub refusals: u64,
    last_refused: Instant,
}

/// Records one refusal. A client with neither a user nor an address is ignored.
pub fn record(resource: Resource, user: Option<&str>, address: Option<IpAddr>) {
    RECENT
        .lock()
        .record(resource, user, address, Instant::now());
}

/// The clients that were refused within the last minute.
pub fn recent() -> Vec<GreedyClient> {
    let mut recent = RECENT.lock();
    recent.expire(Instant::now());
    recent.0.clone()
}

struct Recent(Vec<GreedyClient>);

impl Recent {
    fn record(
        &mut self,
        resource: Resource,
        user: Option<&str>,
        address: Option<IpAddr>,
        now: Instant,
    ) {
        if user.is_none() && address.is_none() {
            return;
        }
        self.expire(now);
        let user = user.map(|name| String::from_iter(name.chars().take(NAME_CHARS_MAX)));
        let address = address.map(|it| it.to_canonical());
        let known = self.0.iter().position(|client| {
            client.resource == resource
                && client.user == user
                && (user.is_some() || client.addresses.first() == address.as_ref())
        });
        let index = known.unwrap_or_else(|| {
            self.make_space(resource);
            self.0.push(GreedyClient {
                resource,
                user,
                addresses: Vec::new(),
                refusals: 0,
                last_refused: now,
            });
            self.0.len() - 1
        });
        let client = &mut self.0[index];
        client.refusals += 1;
        client.last_refused = now;
        if let Some(address) = address
            && client.addresses.len() < ADDRESSES_MAX
            && !client.addresses.contains(&address)
        {
            client.addresses.push(address);
        }
    }

    fn expire(&mut self, now: Instant) {
        (self.0).retain(|it| now.saturating_duration_since(it.last_refused) < RETENTION);
    }

    fn make_space(&mut self, resource: Resource) {
        let clients = self.0.iter().enumerate();
        let clients = clients.filter(|(_, client)| client.resource == resource);
        if clients.clone().count() == CLIENTS_MAX
            && let Some((index, _)) = clients.min_by_key(|(_, client)| client.refusals)
        {
            self.0.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[test]
    fn a_user_is_one_client_until_a_minute_after_its_last_refusal() {
        let (mut recent, start) = (Recent(Vec::new()), Instant::now());
        recent.record(Resource::Quota, None, None, start);
        for last in [1, 1, 2, 3, 4] {
            let now = start + Duration::from_secs(last.into());
            recent.record(Resource::Logins, Some("app"), Some(address(last)), now);
        }
        recent.expire(start + RETENTION);
        let [client] = &recent.0[..] else {
            panic!("{:?}", recent.0);
        };
        assert_eq!(client.refusals, 5);
        assert_eq!(client.addresses, [1, 2, 3].map(address));
        recent.expire(start + RETENTION + Duration::from_secs(4));
        assert_eq!(recent.0, []);
    }

    #[test]
    fn many_clients_displace_neither_the_worst_one_nor_another_resource() {
        let (mut recent, now) = (Recent(Vec::new()), Instant::now());
        recent.record(Resource::Quota, Some(&"é".repeat(999)), None, now);
        (0..2).for_each(|_| recent.record(Resource::Logins, Some("app"), None, now));
        for last in 0..=u8::MAX {
            recent.record(Resource::Logins, None, Some(address(last)), now);
        }
        assert_eq!(recent.0.len(), 1 + CLIENTS_MAX);
        assert_eq!(recent.0[0].user, Some("é".repeat(NAME_CHARS_MAX)));
        assert_eq!(recent.0[1].user.as_deref(), Some("app"));
    }
}
