//! The limit on open files, and the shares of the proxy and the client port.

use node_observe::status::memory_limit;
use proxy_server::ClusterCapacity;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for the store, gossip and the admin port.
const RESERVED_FDS: u64 = 512;
/// With a limit of 1,024, this leaves the proxy its whole share, and 128 to the store.
const CLIENT_PORT_RESERVED_FDS: u64 = 384;

/// Raises the soft limit on open files to the hard limit. The proxy needs two descriptors per
/// request in flight, and the usual soft limit of 1024 exists only for `select`.
pub(crate) fn raise() {
    let limit = getrlimit(Resource::Nofile);
    // If this fails, the connection limit and the accept back-off still apply.
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit.maximum,
            ..limit
        },
    );
}

/// The limit on downstream connections that leaves enough descriptors for the rest of the node.
pub(crate) fn clients_max() -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(clients_for(files)).unwrap_or(usize::MAX)
}

/// What one cluster may take by default of the node's descriptors, and of its memory.
pub(crate) fn cluster_capacity() -> ClusterCapacity {
    ClusterCapacity::new(clients_max(), memory_limit())
}

/// What the client port may take of the node's descriptors, and of its memory.
pub(crate) fn client_port_limits() -> rpc::PortLimits {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    rpc::PortLimits::new(client_port_fds_for(files), memory_limit())
}

/// A quarter, and [`CLIENT_PORT_RESERVED_FDS`] more, stay with the rest of the node.
fn client_port_fds_for(files: u64) -> u64 {
    (files / 4 * 3)
        .saturating_sub(CLIENT_PORT_RESERVED_FDS)
        .max(files / 4)
}

/// Each client needs one descriptor, and its upstream another. With a very low limit, half is
/// reserved.
fn clients_for(files: u64) -> u64 {
    files.saturating_sub(RESERVED_FDS).max(files / 2) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_limit_reserves_descriptors() {
        let files = [64, 1024, 4096, 1 << 20, u64::MAX];
        let clients = [16, 256, 1792, 524_032, (u64::MAX - 512) / 2];
        assert_eq!(files.map(clients_for), clients);
    }

    #[test]
    fn the_client_port_leaves_descriptors_to_the_rest_of_the_node() {
        let files = [256, 1024, 4096, 16_384, 1 << 20];
        assert_eq!(
            files.map(client_port_fds_for),
            [64, 384, 2688, 11_904, 786_048]
        );
    }
}
