//! Keeps the servers' hosts out of agents' certificates. Clients such as etcdctl check only the
//! host, and would take the agent for that server.

use mesh_identity::{IdentityRecord, Role};
use model::Host;

/// Removes from `hosts` those that a server among `identities` has.
pub(super) fn drop_those_of_servers<'a>(
    hosts: &mut Vec<String>,
    identities: impl IntoIterator<Item = &'a IdentityRecord>,
) {
    let servers = identities.into_iter().filter(|it| it.role == Role::Server);
    let taken: Vec<_> = servers
        .flat_map(|it| &it.hosts)
        .map(|it| canonical(it))
        .collect();
    hosts.retain(|host| !taken.contains(&canonical(host)));
}

/// One spelling for all the spellings of `host` that a TLS client may treat as equal.
fn canonical(host: &str) -> String {
    match host.parse::<Host>() {
        Ok(Host::Ip(ip)) => ip.to_canonical().to_string(),
        _ => host.trim_end_matches('.').to_ascii_lowercase(),
    }
}
