//! Keeps the servers' hosts and names out of agents' certificates. Clients such as etcdctl check
//! only the host, and would take the agent for that server.

use mesh_identity::{IdentityRecord, Role};
use model::Host;

/// Removes from `hosts` those that a server among `identities` has.
pub(super) fn drop_those_of_servers<'a>(
    hosts: &mut Vec<String>,
    identities: impl IntoIterator<Item = &'a IdentityRecord>,
) {
    let servers = identities.into_iter().filter(|it| it.role == Role::Server);
    let taken: Vec<_> = servers
        .flat_map(|it| it.hosts.iter().map(String::as_str).chain(host_name(it)))
        .map(canonical)
        .collect();
    hosts.retain(|host| !taken.contains(&canonical(host)));
}

/// A server's name, unless that is no host name, and so is not in its certificate.
fn host_name(server: &IdentityRecord) -> Option<&str> {
    Some(server.name.as_str()).filter(|name| matches!(name.parse(), Ok(Host::Name(_))))
}

/// One spelling for all the spellings of `host` that a TLS client may treat as equal.
fn canonical(host: &str) -> String {
    match host.parse::<Host>() {
        Ok(Host::Ip(ip)) => ip.to_canonical().to_string(),
        _ => host.trim_end_matches('.').to_ascii_lowercase(),
    }
}
