//! The flags of `skein node`, which are also the keys of its config file.
//!
//! Defaults are applied later, when the options are resolved. A flag's doc comment is its only entry
//! in the reference, so it gives the default and the limits.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use cli_base::client::options::label;
use cli_base::client::server_address::ServerAddress;
use model::{Host, HostPort, NodeName};
use node_base::options::services::ServiceDns;
use proxy_config::{Size, Time};
use serde::Deserialize;
use service_local::SocketAddress;

use super::addresses::{AddressList, list};

/// Headings in `--help`.
const ADDRESSES: &str = "Addresses (HOST is an IP address or a name)";
const SERVICES: &str = "Calls between services";
const STORE_LIMITS: &str = "Store limits";
const TLS: &str = "TLS (PEM files, reloaded when they change)";

const XDS: &str = "xDS, for Envoy and proxyless gRPC";
const OUTBOUND: &str = "The node's own calls to https URLs";
const SNAPSHOTS: &str = "Scheduled snapshots";

/// Run a node: store, gossip and proxy in one process
#[derive(Debug, Clone, Default, Args, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
#[command(after_help = "\
Examples:
  # A single-node mesh on this machine
  skein node

  # A three-node mesh with your own certificates (`skein init` and `skein join` need none):
  # run this on each machine, with its addresses and TLS flags
  skein node --bootstrap-expect 3 --join 10.0.0.1:7946,10.0.0.2:7946,10.0.0.3:7946 \\
      --gossip-key-file gossip.key …

  # Add a node to an existing mesh
  skein node --join 10.0.0.1:7946 --gossip-key-file gossip.key …

  # Read the flags from a file
  skein node --config node.yaml

A node that is restarted on its data directory resumes where it stopped. SIGTERM starts a graceful
shutdown. Logs go to standard error; set SKEIN_LOG to filter them (`info,openraft=debug`).")]
pub struct Node {
    /// YAML file with these flags as keys; flags override the file
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub(super) config: Option<PathBuf>,

    /// Check the flags, the config file and the certificate files, and exit with 0 or 2
    #[arg(long)]
    #[serde(skip)]
    pub(super) check: bool,

    /// Node name, unique in the mesh [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub(super) name: Option<NodeName>,

    /// Directory for the node's identity, Raft log, snapshots and last-known-good config [default:
    /// $SKEIN_DATA_DIR, or ./skein-data]
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,

    /// Number of nodes to wait for before bootstrapping, from 1 to 9. Use the same value on all
    /// initial nodes; it must be a majority of them. Above 1 it requires --join [default: 1]
    #[arg(long, value_name = "N")]
    pub(super) bootstrap_expect: Option<usize>,

    /// Gossip addresses of other nodes; one reachable node is enough
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    pub(super) join: Vec<String>,

    /// File with the gossip key from `skein keygen`, the same on every node. Required for a
    /// non-loopback gossip address [default: a public key]
    #[arg(long, value_name = "FILE")]
    pub(super) gossip_key_file: Option<PathBuf>,

    /// Allow plaintext ports and the public default gossip key on non-loopback addresses, and serve
    /// every admin page to remote clients
    #[arg(long)]
    pub(super) insecure: bool,

    /// With the built-in CA, serve /metrics to clients without a certificate
    #[arg(long)]
    pub(super) public_metrics: bool,

    /// Append a JSON line to this file for every change and every denied request
    #[arg(long, value_name = "FILE")]
    pub(super) audit_log: Option<PathBuf>,

    /// Zone of this node, for zone-aware load balancing
    #[arg(long, value_name = "ZONE")]
    pub(super) zone: Option<String>,

    /// Node label, matched by the `nodes` selector of resources; repeatable
    #[arg(long = "label", value_name = "K=V", value_parser = label)]
    #[serde(skip)]
    pub(super) label: Vec<(String, String)>,

    /// The config file's form of `--label`: a map.
    #[arg(skip)]
    pub(super) labels: BTreeMap<String, String>,

    /// Absolute paths of the directories below which routes may serve files. A directory named
    /// `{namespace}` stands for the resource's namespace [default: none, or those of the last
    /// `skein serve`]
    #[arg(long, value_name = "DIR,…", value_delimiter = ',')]
    #[serde(deserialize_with = "list")]
    pub(super) files_root: Vec<PathBuf>,

    /// Absolute path of the program that publishes DNS-01 records, run as
    /// `FILE present|cleanup NAME VALUE`. Set it on every server [default: none]
    #[arg(long, value_name = "FILE")]
    pub(super) acme_dns_command: Option<PathBuf>,

    /// Number of proxy worker threads, from 1 to 1024 [default: one per core]
    #[arg(long, value_name = "N")]
    pub(super) workers: Option<usize>,

    /// Number of threads for the store and control plane, from 1 to 1024 [default: half the cores,
    /// at most 4]
    #[arg(long, value_name = "N")]
    pub(super) control_threads: Option<usize>,

    /// Interval between Raft heartbeats; a bare number is milliseconds, as in etcd [default: 100ms]
    #[arg(long, value_name = "DURATION")]
    pub(super) heartbeat_interval: Option<String>,

    /// A follower starts an election after 1 to 1.5 times this long without a leader. It must be at
    /// least five heartbeats and at most 50s; a bare number is milliseconds. Use the same value on
    /// all nodes [default: 1s]
    #[arg(long, value_name = "DURATION")]
    pub(super) election_timeout: Option<String>,

    /// While this node leads, remove members that have been down this long, if at least three
    /// voters remain and a quorum of them is reachable. Each new leader restarts the timer
    /// [default: 72h]
    #[arg(long, value_name = "DURATION|never")]
    pub(super) remove_dead_after: Option<String>,

    /// While this node leads, remove agents that have been down this long, at least 10s. Each
    /// server counts from its own start [default: never]
    #[arg(long, value_name = "DURATION|never")]
    pub(super) remove_dead_agents_after: Option<String>,

    /// While this node leads, divide the agents into gossip cells of at most N, once the mesh has
    /// more than N nodes. Use the same value, from 2 to 500, on all servers [default: 16]
    #[arg(long, value_name = "N")]
    pub(super) gossip_cell_size: Option<u16>,

    /// Interval between comparisons of the members' state while this node leads [default: 10m]
    #[arg(long, visible_alias = "compare-every", value_name = "DURATION|never")]
    #[serde(alias = "compare-every")]
    pub(super) corruption_check_interval: Option<String>,

    /// After SIGTERM or Ctrl-C, keep working normally this long while /ready returns 503, so that
    /// load balancers can notice [default: 0s]
    #[arg(long, value_name = "DURATION")]
    pub(super) drain_delay: Option<Time>,

    /// Time for requests in flight to finish after --drain-delay. Those that arrive meanwhile get
    /// up to 5s more [default: 8s]
    #[arg(long, value_name = "DURATION")]
    pub(super) drain_time: Option<Time>,

    /// IP address for Listeners that specify only a port, such as `bind: ":8080"`. Both 0.0.0.0 and
    /// :: mean all IPv4 and IPv6 addresses, unless the Defaults have `bind_ipv6: false`
    /// [default: 0.0.0.0]
    #[arg(long, value_name = "IP")]
    pub(super) proxy_ip: Option<IpAddr>,

    /// DNS servers for resolving endpoint names [default: from /etc/resolv.conf]
    #[arg(long, value_name = "IP:PORT,…", value_delimiter = ',')]
    pub(super) dns_servers: Vec<SocketAddr>,

    /// Listen addresses for etcd clients and `skein` commands [default: 127.0.0.1:2379]
    #[arg(long, value_name = "HOST:PORT,…", help_heading = ADDRESSES)]
    pub(super) client_addr: Option<AddressList>,

    /// Listen addresses for Raft traffic between members [default: 127.0.0.1:2380]
    #[arg(long, value_name = "HOST:PORT,…", help_heading = ADDRESSES)]
    pub(super) peer_addr: Option<AddressList>,

    /// Listen address for gossip (UDP) [default: 127.0.0.1:7946]
    #[arg(long, value_name = "HOST:PORT", help_heading = ADDRESSES)]
    pub(super) gossip_addr: Option<AddressList>,

    /// Listen addresses for metrics and status. Non-loopback clients get only /ready and /metrics,
    /// unless --admin-trusted-ca-file or --insecure is set [default: 127.0.0.1:9901]
    #[arg(long, value_name = "HOST:PORT,…", help_heading = ADDRESSES)]
    pub(super) admin_addr: Option<AddressList>,

    /// Host to advertise for every non-loopback port [default: the listen address; for 0.0.0.0, the
    /// host of another port or this machine's address towards the servers]
    #[arg(long, value_name = "HOST", help_heading = ADDRESSES)]
    pub(super) advertise: Option<Host>,

    /// With the built-in CA, client addresses of the servers: used instead of the token's to join,
    /// and later whenever no known server responds. The port defaults to 2379
    #[arg(long, value_name = "HOST[:PORT],…", value_delimiter = ',', help_heading = ADDRESSES)]
    #[serde(deserialize_with = "list")]
    pub(super) server: Vec<ServerAddress>,

    /// With the built-in CA, up to 12 further hosts for a server's certificate, such as a load
    /// balancer's; remembered until you pass the flag again
    #[arg(long, value_name = "HOST,…", value_delimiter = ',', help_heading = ADDRESSES)]
    #[serde(deserialize_with = "list")]
    pub(super) tls_san: Vec<Host>,

    /// Client address to advertise in the member list; overrides --advertise
    #[arg(long, value_name = "HOST:PORT", help_heading = ADDRESSES)]
    pub(super) advertise_client_addr: Option<HostPort>,

    /// Peer address to advertise to other members; overrides --advertise
    #[arg(long, value_name = "HOST:PORT", help_heading = ADDRESSES)]
    pub(super) advertise_peer_addr: Option<HostPort>,

    /// Gossip address to advertise; overrides --advertise. A name is resolved once, at startup
    #[arg(long, value_name = "HOST:PORT", help_heading = ADDRESSES)]
    pub(super) advertise_gossip_addr: Option<HostPort>,

    /// Admin address to advertise in the status; overrides --advertise
    #[arg(long, value_name = "HOST:PORT", help_heading = ADDRESSES)]
    pub(super) advertise_admin_addr: Option<HostPort>,

    /// Server certificate of the client port, which then accepts only TLS 1.2 and 1.3
    #[arg(long, visible_alias = "cert-file", value_name = "FILE", help_heading = TLS)]
    #[serde(alias = "cert-file")]
    pub(super) client_cert_file: Option<PathBuf>,

    /// Private key for --client-cert-file
    #[arg(long, visible_alias = "key-file", value_name = "FILE", help_heading = TLS)]
    #[serde(alias = "key-file")]
    pub(super) client_key_file: Option<PathBuf>,

    /// Require client certificates signed by this CA; etcd's --client-cert-auth is implied. With
    /// the built-in CA and no --client-cert-file, accept them beside passwords and logins
    #[arg(long, visible_alias = "trusted-ca-file", value_name = "FILE", help_heading = TLS)]
    #[serde(alias = "trusted-ca-file")]
    pub(super) client_trusted_ca_file: Option<PathBuf>,

    /// Certificate for mutual TLS between members. It must be valid for the advertised peer host,
    /// with both serverAuth and clientAuth
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) peer_cert_file: Option<PathBuf>,

    /// Private key for --peer-cert-file
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) peer_key_file: Option<PathBuf>,

    /// CA that signs the peer certificates of all members. Set all three peer files or none
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) peer_trusted_ca_file: Option<PathBuf>,

    /// Server certificate of the admin port, which then accepts only TLS
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) admin_cert_file: Option<PathBuf>,

    /// Private key for --admin-cert-file
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) admin_key_file: Option<PathBuf>,

    /// Require admin clients to present a certificate signed by this CA; they may then read every
    /// page
    #[arg(long, value_name = "FILE", help_heading = TLS)]
    pub(super) admin_trusted_ca_file: Option<PathBuf>,

    /// Interval between progress notifications on idle watches that request them, at least 100ms
    /// [default: 10m]
    #[arg(long, visible_alias = "experimental-watch-progress-notify-interval", value_name = "DURATION", help_heading = STORE_LIMITS)]
    pub(super) watch_progress_notify_interval: Option<Time>,

    /// Maximum size of the keys and their history, at least 1MiB, beyond which writes that add data
    /// fail; use the same value on all nodes. 0B selects the default [default: 2GiB]
    #[arg(long, value_name = "SIZE", help_heading = STORE_LIMITS)]
    pub(super) quota: Option<Size>,

    /// How long to keep history before compacting it, up to 365d; unlike in etcd, 0s does not
    /// disable compaction [default: 1h]
    #[arg(long, visible_alias = "history-keep", value_name = "DURATION", help_heading = STORE_LIMITS)]
    #[serde(alias = "history-keep")]
    pub(super) history_retention: Option<Time>,

    /// Minimum number of revisions to keep, regardless of age [default: 10000]
    #[arg(long, value_name = "N", help_heading = STORE_LIMITS)]
    pub(super) history_min_revisions: Option<u64>,

    /// Maximum size of the history; overrides --history-retention and --history-min-revisions
    /// [default: 256MiB]
    #[arg(long, value_name = "SIZE", help_heading = STORE_LIMITS)]
    pub(super) history_max_bytes: Option<Size>,

    /// Maximum size of a client request, from 1KiB to 8MiB. A larger one fails with etcd's
    /// `request is too large` [default: 1536KiB]
    #[arg(long, value_name = "SIZE", help_heading = STORE_LIMITS)]
    pub(super) max_request_bytes: Option<Size>,

    /// Maximum number of operations in each list of a transaction, from 1 to 100000. More fail with
    /// `too many operations in txn request` [default: 128]
    #[arg(long, value_name = "N", help_heading = STORE_LIMITS)]
    pub(super) max_txn_ops: Option<usize>,

    /// Minimum lease TTL, in whole seconds from 1s to 1h; shorter requests are raised to it
    /// [default: 2s]
    #[arg(long, value_name = "DURATION", help_heading = STORE_LIMITS)]
    pub(super) min_lease_ttl: Option<Time>,

    /// How long an unused auth token stays valid, at least 1s; a bare number means seconds. Each
    /// server applies its own value, so use the same on all [default: 5m]
    #[arg(long, value_name = "DURATION", help_heading = STORE_LIMITS)]
    pub(super) auth_token_ttl: Option<String>,

    /// Size of each write-ahead log segment on this node; meant for tests [default: 64MiB]
    #[arg(long, visible_alias = "log-file", value_name = "SIZE", help_heading = STORE_LIMITS)]
    #[serde(alias = "log-file")]
    pub(super) wal_segment_size: Option<Size>,

    /// Periodically save snapshots of this node's copy of the store to DIR, which must be outside
    /// the data directory
    #[arg(long, value_name = "DIR", help_heading = SNAPSHOTS)]
    pub(super) snapshot_dir: Option<PathBuf>,

    /// Interval between snapshots, at least 1s [default: 1h]
    #[arg(long, visible_alias = "snapshot-every", value_name = "DURATION", help_heading = SNAPSHOTS)]
    #[serde(alias = "snapshot-every")]
    pub(super) snapshot_interval: Option<Time>,

    /// Number of this node's snapshots to keep, at least 1 [default: 24]
    #[arg(long, value_name = "N", help_heading = SNAPSHOTS)]
    pub(super) snapshot_keep: Option<usize>,

    /// Address on which other nodes call this node's instances. For a wildcard, they use the
    /// advertised gossip IP address [default: the IP address of --gossip-addr, port 7948]
    #[arg(long, value_name = "IP:PORT", help_heading = SERVICES)]
    pub(super) service_bind: Option<SocketAddr>,

    /// Loopback addresses for the HTTP proxy and the services, /24 or larger
    /// [default: 127.77.0.0/16]
    #[arg(long, value_name = "CIDR", help_heading = SERVICES)]
    pub(super) service_range: Option<String>,

    /// Address of the DNS server for `.skein`, which forwards other names to --dns-servers
    /// [default: the range's first address, port 53]
    #[arg(long, value_name = "IP[:PORT]|off", help_heading = SERVICES)]
    pub(super) service_dns: Option<ServiceDns>,

    /// Unix socket for `skein run`: a path, or @NAME for an abstract socket [default: @skein]
    #[allow(rustdoc::broken_intra_doc_links, reason = "help text")]
    #[arg(long, value_name = "SOCKET", help_heading = SERVICES)]
    pub(super) service_socket: Option<SocketAddress>,

    /// Listen addresses for xDS clients; servers only. Off loopback, the port needs the built-in
    /// CA, --xds-cert-file or --insecure [default: disabled]
    #[arg(long, value_name = "HOST:PORT,…", help_heading = XDS)]
    pub(super) xds_addr: Option<AddressList>,

    /// xDS address to advertise in bootstrap files; overrides --advertise [default: the listen
    /// address; for a wildcard, the node's advertised host]
    #[arg(long, value_name = "HOST:PORT", help_heading = XDS)]
    pub(super) advertise_xds_addr: Option<HostPort>,

    /// Server certificate of the xDS port, which then uses these files for mutual TLS instead of
    /// the built-in CA
    #[arg(long, value_name = "FILE", help_heading = XDS)]
    pub(super) xds_cert_file: Option<PathBuf>,

    /// Private key for --xds-cert-file
    #[arg(long, value_name = "FILE", help_heading = XDS)]
    pub(super) xds_key_file: Option<PathBuf>,

    /// CA that signs the certificates of xDS clients, whose Common Name is their name. Required
    /// with --xds-cert-file
    #[arg(long, value_name = "FILE", help_heading = XDS)]
    pub(super) xds_trusted_ca_file: Option<PathBuf>,

    /// Forward proxy for ACME, key sets, collectors and ext_authz; `env` reads HTTPS_PROXY
    /// [default: env]
    #[arg(long, value_name = "URL|env|off", help_heading = OUTBOUND)]
    pub(super) https_proxy: Option<String>,

    /// Domains, IP addresses and CIDR ranges to call without the proxy; loopback is never proxied
    /// [default: NO_PROXY]
    #[arg(long, value_name = "HOST,…", value_delimiter = ',', help_heading = OUTBOUND)]
    #[serde(deserialize_with = "list")]
    pub(super) no_proxy: Vec<String>,

    /// Format of the log on standard error: text or json [default: text]
    #[arg(long, value_name = "FORMAT")]
    pub(super) log_format: Option<String>,
}

impl Node {
    /// Merges the flags with the config file; flags take precedence.
    #[allow(clippy::too_many_lines, reason = "one line for each flag")]
    pub(super) fn merged_with(self, file: Self) -> Self {
        let mut labels = file.labels;
        labels.extend(self.label);
        Self {
            config: None,
            check: self.check,
            server: list_or(self.server, file.server),
            tls_san: list_or(self.tls_san, file.tls_san),
            remove_dead_agents_after: self
                .remove_dead_agents_after
                .or(file.remove_dead_agents_after),
            gossip_cell_size: self.gossip_cell_size.or(file.gossip_cell_size),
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
            join: list_or(self.join, file.join),
            gossip_key_file: self.gossip_key_file.or(file.gossip_key_file),
            insecure: self.insecure || file.insecure,
            public_metrics: self.public_metrics || file.public_metrics,
            audit_log: self.audit_log.or(file.audit_log),
            zone: self.zone.or(file.zone),
            label: Vec::new(),
            labels,
            workers: self.workers.or(file.workers),
            files_root: list_or(self.files_root, file.files_root),
            acme_dns_command: self.acme_dns_command.or(file.acme_dns_command),
            control_threads: self.control_threads.or(file.control_threads),
            remove_dead_after: self.remove_dead_after.or(file.remove_dead_after),
            corruption_check_interval: self
                .corruption_check_interval
                .or(file.corruption_check_interval),
            drain_delay: self.drain_delay.or(file.drain_delay),
            drain_time: self.drain_time.or(file.drain_time),
            wal_segment_size: self.wal_segment_size.or(file.wal_segment_size),
            proxy_ip: self.proxy_ip.or(file.proxy_ip),
            dns_servers: list_or(self.dns_servers, file.dns_servers),
            client_cert_file: self.client_cert_file.or(file.client_cert_file),
            client_key_file: self.client_key_file.or(file.client_key_file),
            client_trusted_ca_file: self.client_trusted_ca_file.or(file.client_trusted_ca_file),
            peer_cert_file: self.peer_cert_file.or(file.peer_cert_file),
            peer_key_file: self.peer_key_file.or(file.peer_key_file),
            peer_trusted_ca_file: self.peer_trusted_ca_file.or(file.peer_trusted_ca_file),
            quota: self.quota.or(file.quota),
            history_retention: self.history_retention.or(file.history_retention),
            history_min_revisions: self.history_min_revisions.or(file.history_min_revisions),
            history_max_bytes: self.history_max_bytes.or(file.history_max_bytes),
            max_request_bytes: self.max_request_bytes.or(file.max_request_bytes),
            max_txn_ops: self.max_txn_ops.or(file.max_txn_ops),
            min_lease_ttl: self.min_lease_ttl.or(file.min_lease_ttl),
            auth_token_ttl: self.auth_token_ttl.or(file.auth_token_ttl),
            snapshot_dir: self.snapshot_dir.or(file.snapshot_dir),
            snapshot_interval: self.snapshot_interval.or(file.snapshot_interval),
            snapshot_keep: self.snapshot_keep.or(file.snapshot_keep),
            service_bind: self.service_bind.or(file.service_bind),
            service_range: self.service_range.or(file.service_range),
            service_dns: self.service_dns.or(file.service_dns),
            service_socket: self.service_socket.or(file.service_socket),
            xds_addr: self.xds_addr.or(file.xds_addr),
            advertise_xds_addr: self.advertise_xds_addr.or(file.advertise_xds_addr),
            xds_cert_file: self.xds_cert_file.or(file.xds_cert_file),
            xds_key_file: self.xds_key_file.or(file.xds_key_file),
            xds_trusted_ca_file: self.xds_trusted_ca_file.or(file.xds_trusted_ca_file),
            https_proxy: self.https_proxy.or(file.https_proxy),
            no_proxy: list_or(self.no_proxy, file.no_proxy),
            log_format: self.log_format.or(file.log_format),
        }
    }
}

fn list_or<T>(flag: Vec<T>, file: Vec<T>) -> Vec<T> {
    if flag.is_empty() { file } else { flag }
}
