//! How each gRPC method is treated: who may call it, whether it is audited, and what blocks it.
//!
//! The guards of the ports, the audit log and the relay for Services all read one table, in `table`.

mod requirement;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use self::requirement::Requirement;

/// A row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MethodPolicy {
    /// Which identities may call the method on the client port of a mesh with the built-in CA.
    pub callers: Callers,
    /// What the store then requires of the etcd user, in every mesh.
    pub(crate) requirement: Requirement,
    flags: u16,
}

/// The roles that may call a method. An etcd user may too, unless the method has
/// [`MethodFlag::Identity`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Callers {
    /// Every client, even without credentials.
    Anyone,
    /// Every role except xDS clients.
    Members,
    /// Monitors, viewers, admins and servers. A monitor runs as the viewers' user, so **the method
    /// must not return a key or config**.
    Monitors,
    /// Viewers, admins and servers.
    Viewers,
    /// Admins and servers.
    Admins,
    /// Servers and agents.
    Nodes,
    /// Only agents.
    Agents,
    /// No client, because the method would disable authentication.
    Nobody,
}

/// A property of a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MethodFlag {
    /// The audit log records it only if it is denied: it reads, or is repeated on a timer.
    Routine,
    /// A Service may call it, as its own etcd user.
    Services,
    /// Like `Services`, and its effect outlasts the call. A cancelled wait for a lock has none.
    ServiceWrite,
    /// It uses keys, so a `CORRUPT` alarm blocks it.
    Keys,
    /// It reads nothing from the state machine, so even a corrupt member serves it.
    WhileCorrupt,
    /// Its calls can outlast a token's TTL, so their token is in use until they end.
    LongLived,
    /// Unless the caller is an etcd user, it bypasses the store and its requirement.
    Direct,
    /// Like `Direct`, and etcd users may not call it.
    Identity,
    /// A monitor may call it too, for the views without config.
    StatusViews,
    /// It reports only what every node gossips, so a removed server still serves it to itself.
    Gossiped,
    /// On the peer port, it is denied to a server that is being removed.
    NotDeparting,
}

impl MethodPolicy {
    const fn new(callers: Callers, requirement: Requirement, mut flags: &[MethodFlag]) -> Self {
        let mut bits = 0;
        while let [flag, rest @ ..] = flags {
            bits |= 1 << *flag as u16;
            flags = rest;
        }
        Self {
            callers,
            requirement,
            flags: bits,
        }
    }

    /// The policy of the method at `/package.Service/Method`, which need not exist.
    pub fn at(path: &str) -> Self {
        table::declared(path).unwrap_or_else(|| Self::undeclared(path))
    }

    #[cold]
    fn undeclared(path: &str) -> Self {
        let (service, _) = split_path(path);
        let covers = |scope: &str| match scope.strip_suffix('*') {
            Some(package) => service.starts_with(package),
            None => service == scope,
        };
        let row = table::UNDECLARED.iter().find(|(scope, _)| covers(scope));
        row.map_or(table::DEFAULT, |(_, policy)| *policy)
    }

    /// Whether the method has `flag`.
    pub const fn has(self, flag: MethodFlag) -> bool {
        self.flags & (1 << flag as u16) != 0
    }

    /// Whether a Service may call the method.
    pub const fn is_open_to_services(self) -> bool {
        self.has(MethodFlag::Services) || self.has(MethodFlag::ServiceWrite)
    }
}

/// The full name of the service and the name of the method. Both are empty if `path` has another form.
pub fn split_path(path: &str) -> (&str, &str) {
    let names = path
        .strip_prefix('/')
        .and_then(|rest| rest.rsplit_once('/'));
    names.unwrap_or_default()
}
