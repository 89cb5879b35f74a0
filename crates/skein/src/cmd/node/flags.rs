//! The flags of `skein node`, which are also the keys of its config file.
//!
//! Owns their names, their help, and the rule that a flag overrides the file. Never applies a default.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use model::{Host, HostPort, NodeName};
use proxy_config::{Size, Time};
use serde::Deserialize;

use super::addresses::AddressList;

/// The heading of the addresses in the help.
const ADDRESSES: &str = "Addresses (HOST is an IP address or a name)";
/// The heading of the store's limits in the help.
const STORE_LIMITS: &str = "Limits of the store";
/// The heading of the certificates in the help.
const TLS: &str = "TLS (PEM files; looked at again while the node runs)";

/// The heading of the scheduled snapshots in the help.
const SNAPSHOTS: &str = "Scheduled snapshots";

/// The flags of `skein node`. In the bootstrap file they have the same names.
#[derive(Debug, Clone, Default, Args, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Node {
    /// Bootstrap file (YAML) with the same names as these flags; flags win
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub(super) config: Option<PathBuf>,

    /// What people call this node, unique in the mesh [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub(super) name: Option<NodeName>,

    /// Where its identity, log, snapshots and last-known-good config live [default: ./skein-data]
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,

    /// How many nodes found the mesh together; the same for all that may, and more than half of them [default: 1]
    #[arg(long, value_name = "N")]
    pub(super) bootstrap_expect: Option<usize>,

    /// Gossip addresses of other nodes; one that lives is enough
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    pub(super) join: Vec<String>,

    /// File with the gossip key (`skein keygen`), the same on every node
    #[arg(long, value_name = "FILE")]
    pub(super) gossip_key_file: Option<PathBuf>,

    /// Accept plain text and the public gossip key off loopback
    #[arg(long)]
    pub(super) insecure: bool,

    /// The zone it is in
    #[arg(long, value_name = "ZONE")]
    pub(super) zone: Option<String>,

    /// A label that resources select nodes by; may be repeated
    #[arg(long = "label", value_name = "K=V", value_parser = label)]
    #[serde(skip)]
    pub(super) label: Vec<(String, String)>,

    /// The labels in the bootstrap file: a map.
    #[arg(skip)]
    pub(super) labels: BTreeMap<String, String>,

    /// Proxy worker threads [default: one per core]
    #[arg(long, value_name = "N")]
    pub(super) workers: Option<usize>,

    /// Threads of the store [default: half the cores, at most 4]
    #[arg(long, value_name = "N")]
    pub(super) control_threads: Option<usize>,

    /// Time between the leader's heartbeats; a bare number is milliseconds, as in etcd [default: 100ms]
    #[arg(long, value_name = "DURATION")]
    pub(super) heartbeat_interval: Option<String>,

    /// How long a follower waits for the leader before it starts an election; the same on all nodes
    /// [default: 1s]
    #[arg(long, value_name = "DURATION")]
    pub(super) election_timeout: Option<String>,

    /// Remove a member that has been dead for so long, while this node leads and three voters remain;
    /// `never`: only by `skein member remove` [default: 72h]
    #[arg(long, value_name = "DURATION|never")]
    pub(super) remove_dead_after: Option<String>,

    /// How often the members compare their states while this node leads; `never`: not at all
    /// [default: 10m]
    #[arg(long, value_name = "DURATION|never")]
    pub(super) compare_every: Option<String>,

    /// How long it serves on when it stops, while `/ready` of the admin port says no: as long as your load balancer
    /// takes to notice [default: 0s]
    #[arg(long, value_name = "DURATION")]
    pub(super) drain_delay: Option<Time>,

    /// How long requests under way get when it stops; shorter than what kills it then [default: 8s]
    #[arg(long, value_name = "DURATION")]
    pub(super) drain_time: Option<Time>,

    /// The size of each file of the log. For tests: a small one makes snapshots and purges frequent.
    #[arg(long, value_name = "SIZE", hide = true)]
    pub(super) log_file: Option<Size>,

    /// Where a Listener with `bind: ":8080"` binds [default: 0.0.0.0]
    #[arg(long, value_name = "IP")]
    pub(super) proxy_ip: Option<IpAddr>,

    /// DNS servers to ask for the names of endpoints [default: those of /etc/resolv.conf]
    #[arg(long, value_name = "IP:PORT,…", value_delimiter = ',')]
    pub(super) dns_servers: Vec<SocketAddr>,

    /// Where the store listens for clients [default: 127.0.0.1:2379]
    #[arg(long, value_name = "HOST:PORT,…", help_heading = ADDRESSES)]
    pub(super) client_addr: Option<AddressList>,

    /// Where Raft listens for the other members [default: 127.0.0.1:2380]
    #[arg(long, value_name = "HOST:PORT,…", help_heading = ADDRESSES)]
    pub(super) peer_addr: Option<AddressList>,

    /// Where gossip listens, on UDP [default: 127.0.0.1:7946]
    #[arg(long, value_name = "HOST:PORT", help_heading = ADDRESSES)]
    pub(super) gossip_addr: Option<AddressList>,

    /// Where metrics and status are served. Clients off loopback get only /ready and /metrics, unless
    /// --admin-trusted-ca-file or --insecure is given [default: 127.0.0.1:9901]
    #[arg(long, value_name = "HOST:PORT,…", help_heading = ADDRESSES)]
    pub(super) admin_addr: Option<AddressList>,

    /// The host at which others reach every port that listens off loopback [default: the listen
    /// address; for 0.0.0.0, the host of another port or the address of the default route]
    #[arg(long, value_name = "HOST", help_heading = ADDRESSES)]
    pub(super) advertise: Option<Host>,

    /// The client address in the member list; overrides --advertise
    #[arg(long, value_name = "HOST:PORT", help_heading = ADDRESSES)]
    pub(super) advertise_client_addr: Option<HostPort>,

    /// Where the other members reach Raft; overrides --advertise
    #[arg(long, value_name = "HOST:PORT", help_heading = ADDRESSES)]
    pub(super) advertise_peer_addr: Option<HostPort>,

    /// Where the other nodes reach gossip; overrides --advertise. A name is resolved once, at the start
    #[arg(long, value_name = "HOST:PORT", help_heading = ADDRESSES)]
    pub(super) advertise_gossip_addr: Option<HostPort>,

    /// The admin address in the status; overrides --advertise
    #[arg(long, value_name = "HOST:PORT", help_heading = ADDRESSES)]
    pub(super) advertise_admin_addr: Option<HostPort>,

    /// Certificate of the client port, which then speaks TLS only; etcd's --cert-file
    #[arg(long, alias = "cert-file", value_name = "FILE", help_heading = TLS)]
    #[serde(alias = "cert-file")]
    pub(super) client_cert_file: Option<PathBuf>,

    /// Private key of that certificate; etcd's --key-file
    #[arg(long, alias = "key-file", value_name = "FILE", help_heading = TLS)]
    #[serde(alias = "key-file")]
    pub(super) client_key_file: Option<PathBuf>,

    /// Clients must show a certificate of this CA; etcd's --trusted-ca-file
    #[arg(long, alias = "trusted-ca-file", value_name = "FILE", help_heading = TLS)]
    #[serde(alias = "trusted-ca-file")]
    pub(super) client_trusted_ca_file: Option<PathBuf>,

    /// Certificate of the peer port, valid for its advertised host; nodes then speak TLS only
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) peer_cert_file: Option<PathBuf>,

    /// Private key of that certificate
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) peer_key_file: Option<PathBuf>,

    /// CA of all nodes: each shows its certificate, whoever calls
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) peer_trusted_ca_file: Option<PathBuf>,

    /// Certificate of the admin port, which then speaks TLS only
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) admin_cert_file: Option<PathBuf>,

    /// Private key of that certificate
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) admin_key_file: Option<PathBuf>,

    /// Admin clients must present a certificate of this CA, and may then read every page
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) admin_trusted_ca_file: Option<PathBuf>,

    /// How often an idle watch that asked for progress notifications gets one [default: 10m]
    #[arg(long, alias = "experimental-watch-progress-notify-interval", value_name = "DURATION", help_heading = STORE_LIMITS)]
    pub(super) watch_progress_notify_interval: Option<Time>,

    /// What the store may hold, current and past; 0B: the default [default: 2GiB]
    ///
    /// From there on, only what makes room is accepted. Give all nodes the same.
    #[arg(long, value_name = "SIZE", help_heading = STORE_LIMITS)]
    pub(super) quota: Option<Size>,

    /// How long the store's history is kept [default: 1h]
    #[arg(long, value_name = "DURATION", help_heading = STORE_LIMITS)]
    pub(super) history_keep: Option<Time>,

    /// At least so many revisions of history are kept, however old [default: 10000]
    #[arg(long, value_name = "N", help_heading = STORE_LIMITS)]
    pub(super) history_min_revisions: Option<u64>,

    /// At most so much history is kept, however young [default: 256MiB]
    #[arg(long, value_name = "SIZE", help_heading = STORE_LIMITS)]
    pub(super) history_max_bytes: Option<Size>,

    /// The largest request of a client [default: 1536KiB]
    #[arg(long, value_name = "SIZE", help_heading = STORE_LIMITS)]
    pub(super) max_request_bytes: Option<Size>,

    /// The most operations of a client's transaction, in each of its lists [default: 128]
    #[arg(long, value_name = "N", help_heading = STORE_LIMITS)]
    pub(super) max_txn_ops: Option<usize>,

    /// The shortest lease: those that ask for less get this much, in whole seconds [default: 2s]
    #[arg(long, value_name = "DURATION", help_heading = STORE_LIMITS)]
    pub(super) min_lease_ttl: Option<Time>,

    /// Save snapshots of the store to this folder, as `skein snapshot save` does; on each node that
    /// is told to, of its own copy
    #[arg(long, value_name = "DIR", help_heading = SNAPSHOTS)]
    pub(super) snapshot_dir: Option<PathBuf>,

    /// The time between two of them [default: 1h]
    #[arg(long, value_name = "DURATION", help_heading = SNAPSHOTS)]
    pub(super) snapshot_every: Option<Time>,

    /// How many of this node's are kept, the newest [default: 24]
    #[arg(long, value_name = "N", help_heading = SNAPSHOTS)]
    pub(super) snapshot_keep: Option<usize>,

    /// What log lines look like: text or json [default: text]
    #[arg(long, value_name = "FORMAT")]
    pub(super) log_format: Option<String>,
}

fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected KEY=VALUE".to_owned()),
    }
}

impl Node {
    /// These flags where they were given, else what the file says.
    pub(super) fn merged_with(self, file: Self) -> Self {
        let mut labels = file.labels;
        labels.extend(self.label);
        Self {
            config: None,
            name: self.name.or(file.name),
            data_dir: self.data_dir.or(file.data_dir),
            client_addr: self.client_addr.or(file.client_addr),
            peer_addr: self.peer_addr.or(file.peer_addr),
            gossip_addr: self.gossip_addr.or(file.gossip_addr),
            admin_addr: self.admin_addr.or(file.admin_addr),
            advertise: self.advertise.or(file.advertise),
            advertise_client_addr: self.advertise_client_addr.or(file.advertise_client_addr),
            advertise_peer_addr: self.advertise_peer_addr.or(file.advertise_peer_addr),
            advertise_gossip_addr: self.advertise_gossip_addr.or(file.advertise_gossip_addr),
            advertise_admin_addr: self.advertise_admin_addr.or(file.advertise_admin_addr),
            admin_cert_file: self.admin_cert_file.or(file.admin_cert_file),
            admin_key_file: self.admin_key_file.or(file.admin_key_file),
            admin_trusted_ca_file: self.admin_trusted_ca_file.or(file.admin_trusted_ca_file),
            heartbeat_interval: self.heartbeat_interval.or(file.heartbeat_interval),
            election_timeout: self.election_timeout.or(file.election_timeout),
            watch_progress_notify_interval: self
                .watch_progress_notify_interval
                .or(file.watch_progress_notify_interval),
            bootstrap_expect: self.bootstrap_expect.or(file.bootstrap_expect),
            join: if self.join.is_empty() {
                file.join
            } else {
                self.join
            },
            gossip_key_file: self.gossip_key_file.or(file.gossip_key_file),
            insecure: self.insecure || file.insecure,
            zone: self.zone.or(file.zone),
            label: Vec::new(),
            labels,
            workers: self.workers.or(file.workers),
            control_threads: self.control_threads.or(file.control_threads),
            remove_dead_after: self.remove_dead_after.or(file.remove_dead_after),
            compare_every: self.compare_every.or(file.compare_every),
            drain_delay: self.drain_delay.or(file.drain_delay),
            drain_time: self.drain_time.or(file.drain_time),
            log_file: self.log_file.or(file.log_file),
            proxy_ip: self.proxy_ip.or(file.proxy_ip),
            dns_servers: if self.dns_servers.is_empty() {
                file.dns_servers
            } else {
                self.dns_servers
            },
            client_cert_file: self.client_cert_file.or(file.client_cert_file),
            client_key_file: self.client_key_file.or(file.client_key_file),
            client_trusted_ca_file: self.client_trusted_ca_file.or(file.client_trusted_ca_file),
            peer_cert_file: self.peer_cert_file.or(file.peer_cert_file),
            peer_key_file: self.peer_key_file.or(file.peer_key_file),
            peer_trusted_ca_file: self.peer_trusted_ca_file.or(file.peer_trusted_ca_file),
            quota: self.quota.or(file.quota),
            history_keep: self.history_keep.or(file.history_keep),
            history_min_revisions: self.history_min_revisions.or(file.history_min_revisions),
            history_max_bytes: self.history_max_bytes.or(file.history_max_bytes),
            max_request_bytes: self.max_request_bytes.or(file.max_request_bytes),
            max_txn_ops: self.max_txn_ops.or(file.max_txn_ops),
            min_lease_ttl: self.min_lease_ttl.or(file.min_lease_ttl),
            snapshot_dir: self.snapshot_dir.or(file.snapshot_dir),
            snapshot_every: self.snapshot_every.or(file.snapshot_every),
            snapshot_keep: self.snapshot_keep.or(file.snapshot_keep),
            log_format: self.log_format.or(file.log_format),
        }
    }
}
