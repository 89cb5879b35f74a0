//! A node's options, their defaults and their validation.

pub mod addresses;
mod config_gate;
pub mod fleet;
mod paths;
pub mod services;
mod tls_files;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use model::{HostPort, NodeName};
use proxy_config::compiled::TargetNode;
use store_raft::{CORRUPTION_CHECK_INTERVAL, Timings};
use store_server::{LEASE_TTL_MIN, Limits, QUOTA_BYTES, REQUEST_BYTES, TXN_OPS};

pub use self::config_gate::ConfigGate;
pub use self::tls_files::TlsFiles;
use self::tls_files::{ADMIN_TLS, CLIENT_TLS, PEER_TLS, XDS_TLS};
use crate::options::addresses::{Addresses, PortAddresses};
use crate::options::fleet::FleetOptions;
use crate::options::services::ServiceAddresses;

/// How long in-flight requests get at shutdown. With the rest of the shutdown, this stays below the
/// usual stop timeout of supervisors.
const DRAIN_TIME: Duration = Duration::from_secs(8);
/// The largest bootstrap set. More voters slow down every write for no gain.
const BOOTSTRAP_EXPECT_MAX: usize = 9;
/// Enough control threads for the store of a large mesh. There are few because waking another
/// thread costs more than queueing a task.
const CONTROL_THREADS_DEFAULT_MAX: usize = 4;
/// The shortest progress interval of a watch, as in etcd.
const WATCH_PROGRESS_MIN: Duration = Duration::from_millis(100);
/// A sanity limit for workers and control threads.
const WORKERS_MAX: usize = 1024;

/// A node's settings, which correspond to the flags of `skein node`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeOptions {
    /// The node's name, unique in the mesh.
    pub name: NodeName,
    /// The directory for its identity, log, snapshots and last-known-good config.
    pub data_dir: PathBuf,
    /// Where its ports listen, and what they advertise.
    pub addresses: Addresses,
    /// The addresses for calls between services.
    pub services: ServiceAddresses,
    /// The settings that only a node with the built-in CA has.
    pub fleet: FleetOptions,
    /// The number of nodes to wait for before bootstrapping.
    pub bootstrap_expect: usize,
    /// Whether `bootstrap_expect` was set explicitly.
    pub is_bootstrap_expect_given: bool,
    /// Gossip addresses, `HOST:PORT`, of nodes to join.
    pub join: Vec<String>,
    /// The file with the gossip keys. The first key encrypts, and any of them decrypts.
    pub gossip_key_file: Option<PathBuf>,
    /// Allows plaintext and the public development gossip key on non-loopback addresses.
    pub insecure: bool,
    /// Whether the node has credentials from the mesh's built-in CA, which secure all its ports.
    pub has_builtin_ca: bool,
    /// With the built-in CA, serves `/metrics` on the admin port to clients without a certificate.
    pub public_metrics: bool,
    /// The file of the audit log.
    pub audit_log: Option<PathBuf>,
    /// The node's zone.
    pub zone: Option<String>,
    /// Labels that resources select nodes by.
    pub labels: BTreeMap<String, String>,
    /// Proxy worker threads.
    pub workers: usize,
    /// The directories below which routes may serve files.
    pub files_roots: Vec<PathBuf>,
    /// If set, the proxy serves no config, not even the last-known-good one, until it opens.
    pub config_gate: Option<ConfigGate>,
    /// The program that adds and removes the TXT records of DNS-01 challenges.
    pub acme_dns_command: Option<PathBuf>,
    /// Threads of the control runtime, which runs the store.
    pub control_threads: usize,
    /// The IP address for listeners that specify only a port, such as `bind: ":8080"`.
    pub proxy_ip: IpAddr,
    /// The DNS servers for endpoint discovery; empty for the system's.
    pub dns_servers: Vec<SocketAddr>,
    /// How often this node, as leader, runs the corruption check; `None` disables it.
    pub corruption_check_interval: Option<Duration>,
    /// How long to keep serving at shutdown while `/ready` fails, so that load balancers notice.
    pub drain_delay: Duration,
    /// How long in-flight requests get after the drain delay.
    pub drain_time: Duration,
    /// The size of a WAL segment, 4 KiB to 1 GiB. Small segments cause frequent snapshots and
    /// purges.
    pub wal_segment_bytes: Option<u64>,
    /// Raft's heartbeat interval and election timeout.
    pub timings: Timings,
    /// The store's limits.
    pub limits: Limits,
    /// The certificates of the client port.
    pub client_tls: TlsFiles,
    /// The certificates of the peer port, also used for connections to other nodes.
    pub peer_tls: TlsFiles,
    /// The certificates of the admin port.
    pub admin_tls: TlsFiles,
    /// The xDS port, if enabled.
    pub xds: Option<PortAddresses>,
    /// The certificates of the xDS port, which replace those of the built-in CA.
    pub xds_tls: TlsFiles,
    /// Scheduled snapshots, if enabled.
    pub snapshots: Option<SnapshotSchedule>,
}

/// The settings for scheduled snapshots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotSchedule {
    /// The target directory; created if missing.
    pub dir: PathBuf,
    /// The time between snapshots.
    pub interval: Duration,
    /// How many of this node's newest snapshots to keep.
    pub keep: usize,
}

/// The options are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// An advertised address is a wildcard.
    #[error(
        "--advertise-{port}-addr {address}: other machines connect to this address, so it cannot \
         be a wildcard; use an IP address or a name of this machine"
    )]
    Wildcard {
        /// The port.
        port: &'static str,
        /// The advertised address.
        address: HostPort,
    },
    /// More than one gossip address; gossip has a single socket.
    #[error("--gossip-addr takes one address; use 0.0.0.0:PORT to listen on all interfaces")]
    SeveralGossipAddresses,
    /// The watch progress interval is too short.
    #[error("--watch-progress-notify-interval must be at least 100ms")]
    WatchProgress,
    /// The auth token TTL is too short.
    #[error("--auth-token-ttl must be at least 1s")]
    AuthTokenTtl,
    /// A non-loopback port without TLS.
    #[error(
        "--{flag} {address} is not on loopback and has no TLS; {remedy}use a loopback address, \
         or pass --insecure if the network is trusted"
    )]
    Plaintext {
        /// The flag.
        flag: &'static str,
        /// Its value.
        address: HostPort,
        /// The flags that enable TLS on this port.
        remedy: &'static str,
    },
    /// Only some of a port's TLS files are set.
    #[error("{given} requires {missing}; set both or neither")]
    IncompleteTls {
        /// The flag that is set.
        given: &'static str,
        /// The flag that is missing.
        missing: &'static str,
    },
    /// The public development gossip key on a non-loopback address.
    #[error(
        "--gossip-addr {0} is not on loopback; create a key with `skein keygen -o gossip.key`, \
         copy it to every node and start each with --gossip-key-file gossip.key (or --insecure)"
    )]
    NoGossipKey(HostPort),
    /// `--bootstrap-expect` is out of range.
    #[error("--bootstrap-expect {0}: use 1 to {BOOTSTRAP_EXPECT_MAX}; 3 or 5 is typical")]
    BootstrapExpect(usize),
    /// Several nodes are expected, but there is no seed to find them.
    #[error(
        "--bootstrap-expect {0} requires --join with the gossip address of at least one of the \
         other initial nodes"
    )]
    ExpectWithoutJoin(usize),
    /// `--workers` is out of range.
    #[error("--workers {0}: use 1 to {WORKERS_MAX}; the default is one per core")]
    Workers(usize),
    /// `--files-root` is relative, the whole machine, or in the data directory.
    #[error(
        "--files-root {0:?}: use an absolute path such as /srv/www; not /, and not in the data directory"
    )]
    FilesRoot(PathBuf),
    /// A key, the audit log or the snapshot directory is below a `--files-root`.
    #[error(
        "{0:?} is below a --files-root, so a route could publish it; move it, or narrow the root"
    )]
    BelowFilesRoot(PathBuf),
    /// `--acme-dns-command` is relative or not a file.
    #[error("--acme-dns-command {0:?}: use the absolute path of a program, without arguments")]
    AcmeDnsCommand(PathBuf),
    /// `--control-threads` is out of range.
    #[error(
        "--control-threads {0}: use 1 to {WORKERS_MAX}; the default is half the cores, at most \
         {CONTROL_THREADS_DEFAULT_MAX}"
    )]
    ControlThreads(usize),
    /// `--max-request-bytes` is out of range.
    #[error(
        "--max-request-bytes {0}B: use {low}B to {high}MiB",
        low = REQUEST_BYTES.start(),
        high = REQUEST_BYTES.end() >> 20
    )]
    RequestBytes(usize),
    /// `--max-txn-ops` is out of range.
    #[error("--max-txn-ops {0}: use {low} to {high}", low = TXN_OPS.start(), high = TXN_OPS.end())]
    TxnOps(usize),
    /// `--min-lease-ttl` is out of range.
    #[error(
        "--min-lease-ttl {0}s: use {low}s to {high}s",
        low = LEASE_TTL_MIN.start(),
        high = LEASE_TTL_MIN.end()
    )]
    LeaseTtl(i64),
    /// The snapshot interval or retention count is too small.
    #[error("--snapshot-interval must be at least 1s, and --snapshot-keep at least 1")]
    SnapshotSchedule,
    /// The snapshot directory is inside the data directory.
    #[error(
        "--snapshot-dir {0} is inside the data directory and would be lost with it; use a \
         directory elsewhere, preferably on another disk"
    )]
    SnapshotDirInDataDir(PathBuf),
    /// `--quota` is too small.
    #[error("--quota {0}B: use at least {least}MiB, or 0B for the default", least = QUOTA_BYTES.start() >> 20)]
    Quota(u64),
}

impl NodeOptions {
    /// The defaults for a node of this name.
    pub fn new(name: NodeName) -> Self {
        Self {
            name,
            data_dir: PathBuf::from("./skein-data"),
            addresses: Addresses::default(),
            services: ServiceAddresses::default(),
            fleet: FleetOptions::default(),
            bootstrap_expect: 1,
            is_bootstrap_expect_given: false,
            join: Vec::new(),
            gossip_key_file: None,
            insecure: false,
            has_builtin_ca: false,
            public_metrics: false,
            audit_log: None,
            zone: None,
            labels: BTreeMap::new(),
            workers: cores(),
            files_roots: Vec::new(),
            config_gate: None,
            acme_dns_command: None,
            control_threads: (cores() / 2).clamp(1, CONTROL_THREADS_DEFAULT_MAX),
            proxy_ip: Ipv4Addr::UNSPECIFIED.into(),
            dns_servers: Vec::new(),
            corruption_check_interval: Some(CORRUPTION_CHECK_INTERVAL),
            drain_delay: Duration::ZERO,
            drain_time: DRAIN_TIME,
            wal_segment_bytes: None,
            timings: Timings::default(),
            limits: Limits::default(),
            client_tls: TlsFiles::default(),
            snapshots: None,
            peer_tls: TlsFiles::default(),
            admin_tls: TlsFiles::default(),
            xds: None,
            xds_tls: TlsFiles::default(),
        }
    }

    /// Validates the options, individually and in combination.
    pub fn validate(&self) -> Result<(), OptionsError> {
        for (port, addresses) in self.ports() {
            if addresses.advertise.host().is_wildcard() {
                let address = addresses.advertise.clone();
                return Err(OptionsError::Wildcard { port, address });
            }
        }
        if self.addresses.gossip.listen.len() > 1 {
            return Err(OptionsError::SeveralGossipAddresses);
        }
        if !self.insecure && !self.has_builtin_ca {
            self.validate_plaintext()?;
            if let (Some(address), None) = (self.addresses.gossip.exposed(), &self.gossip_key_file)
            {
                return Err(OptionsError::NoGossipKey(address.clone()));
            }
        }
        self.admin_tls.validate(ADMIN_TLS)?;
        // The built-in CA supplies the port's certificate, so a CA for clients may stand alone.
        if !self.has_builtin_ca || self.client_tls.cert.is_some() || self.client_tls.key.is_some() {
            self.client_tls.validate(CLIENT_TLS)?;
        }
        self.peer_tls.validate_mutual(PEER_TLS)?;
        self.xds_tls.validate_mutual(XDS_TLS)?;
        if !(1..=BOOTSTRAP_EXPECT_MAX).contains(&self.bootstrap_expect) {
            return Err(OptionsError::BootstrapExpect(self.bootstrap_expect));
        }
        if self.bootstrap_expect > 1 && self.join.is_empty() {
            return Err(OptionsError::ExpectWithoutJoin(self.bootstrap_expect));
        }
        if !(1..=WORKERS_MAX).contains(&self.workers) {
            return Err(OptionsError::Workers(self.workers));
        }
        if !(1..=WORKERS_MAX).contains(&self.control_threads) {
            return Err(OptionsError::ControlThreads(self.control_threads));
        }
        self.validate_paths()?;
        if let Some(schedule) = &self.snapshots {
            if schedule.interval < Duration::from_secs(1) || schedule.keep == 0 {
                return Err(OptionsError::SnapshotSchedule);
            }
            if schedule.dir.starts_with(&self.data_dir) {
                return Err(OptionsError::SnapshotDirInDataDir(schedule.dir.clone()));
            }
        }
        self.validate_limits()
    }

    /// What resources select this node by: its name and labels, including the label `zone`.
    pub fn target(&self) -> TargetNode {
        let mut labels = self.labels.clone();
        if let Some(zone) = &self.zone {
            labels.insert("zone".to_owned(), zone.clone());
        }
        TargetNode {
            node: self.name.clone(),
            labels,
            proxy_ip: self.proxy_ip,
        }
    }

    /// Each enabled port, with the name used in its flags.
    pub fn ports(&self) -> impl Iterator<Item = (&'static str, &PortAddresses)> {
        let xds = self.xds.as_ref().map(|port| ("xds", port));
        self.addresses.by_name().into_iter().chain(xds)
    }

    /// Whether clients connect with TLS.
    pub fn is_client_tls(&self) -> bool {
        self.has_builtin_ca || self.client_tls.is_configured()
    }

    /// The certificates, keys and CAs of all ports.
    pub fn tls_paths(&self) -> BTreeSet<&PathBuf> {
        let xds = self.xds.is_some().then_some(&self.xds_tls);
        let ports = [&self.client_tls, &self.peer_tls, &self.admin_tls];
        (ports.into_iter().chain(xds))
            .flat_map(|it| [&it.cert, &it.key, &it.trusted_ca])
            .flatten()
            .collect()
    }

    /// The client port's TLS files, if it uses TLS.
    pub(crate) fn client_files(&self) -> Option<tls::TlsFiles> {
        self.client_tls.files(CLIENT_TLS)
    }

    /// The peer port's TLS files, if it uses TLS.
    pub(crate) fn peer_files(&self) -> Option<tls::TlsFiles> {
        self.peer_tls.files(PEER_TLS)
    }

    /// The admin port's TLS files, if it uses TLS.
    pub(crate) fn admin_files(&self) -> Option<tls::TlsFiles> {
        self.admin_tls.files(ADMIN_TLS)
    }

    /// The xDS port's TLS files, if it is enabled and has any.
    pub(crate) fn xds_files(&self) -> Option<tls::TlsFiles> {
        self.xds_tls.files(XDS_TLS).filter(|_| self.xds.is_some())
    }

    /// Whether non-loopback admin clients may read more than `/ready` and `/metrics`.
    pub fn trusts_remote_admin_clients(&self) -> bool {
        self.insecure || self.admin_tls.trusted_ca.is_some()
    }

    fn validate_plaintext(&self) -> Result<(), OptionsError> {
        let client_remedy = "set --client-cert-file and --client-key-file, ";
        let peer_remedy = "set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file, ";
        let xds_remedy = "set --xds-cert-file, --xds-key-file and --xds-trusted-ca-file, ";
        let Addresses { client, peer, .. } = &self.addresses;
        let plain = [
            ("client-addr", Some(client), client_remedy, &self.client_tls),
            ("peer-addr", Some(peer), peer_remedy, &self.peer_tls),
            ("xds-addr", self.xds.as_ref(), xds_remedy, &self.xds_tls),
        ];
        for (flag, port, remedy, tls) in plain {
            let exposed = port.and_then(PortAddresses::exposed);
            if let Some(address) = exposed.filter(|_| !tls.is_configured()) {
                return Err(OptionsError::Plaintext {
                    flag,
                    address: address.clone(),
                    remedy,
                });
            }
        }
        Ok(())
    }

    fn validate_limits(&self) -> Result<(), OptionsError> {
        let limits = &self.limits;
        if !REQUEST_BYTES.contains(&limits.request_bytes) {
            return Err(OptionsError::RequestBytes(limits.request_bytes));
        }
        if !TXN_OPS.contains(&limits.txn_ops) {
            return Err(OptionsError::TxnOps(limits.txn_ops));
        }
        if !LEASE_TTL_MIN.contains(&limits.lease_ttl_min) {
            return Err(OptionsError::LeaseTtl(limits.lease_ttl_min));
        }
        if !QUOTA_BYTES.contains(&limits.quota_bytes) {
            return Err(OptionsError::Quota(limits.quota_bytes));
        }
        if limits.auth_token_ttl.as_secs() == 0 {
            return Err(OptionsError::AuthTokenTtl);
        }
        if limits.watch_progress_interval < WATCH_PROGRESS_MIN {
            return Err(OptionsError::WatchProgress);
        }
        Ok(())
    }
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests;
