//! What a node is told when it starts.
//!
//! Owns the defaults and the rules that hold among the settings. Never reads a file or a flag.

pub(crate) mod addresses;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use model::{HostPort, NodeName};
use store_raft::{CORRUPTION_CHECK_INTERVAL, Timings};
use store_server::{LEASE_TTL_MIN, Limits, QUOTA_BYTES, REQUEST_BYTES, TXN_OPS};
use tls::PemSource;

use crate::options::addresses::Addresses;

/// How long requests under way get when the node stops. With what comes after it, less than what supervisors
/// wait for.
const DRAIN_TIME: Duration = Duration::from_secs(8);
/// The largest founding set: more voters cost every write and gain nothing.
const BOOTSTRAP_EXPECT_MAX: usize = 9;
/// As many threads of the control runtime as serve the store of a large mesh; a task that another thread
/// is woken for costs more than one that waits its turn, so there are few.
const CONTROL_THREADS_DEFAULT_MAX: usize = 4;
/// The shortest progress interval of a watch, as in etcd.
const WATCH_PROGRESS_MIN: Duration = Duration::from_millis(100);
/// More workers or control threads than this are surely a mistake.
const WORKERS_MAX: usize = 1024;

/// One node's settings. The same names as the flags of `skein node`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeOptions {
    /// What people call this node; unique in the mesh.
    pub name: NodeName,
    /// Where its identity, log, snapshots and last-known-good config live.
    pub data_dir: PathBuf,
    /// Where its ports listen, and what they advertise.
    pub addresses: Addresses,
    /// How many nodes found the mesh together.
    pub bootstrap_expect: usize,
    /// Whether that number was given, and is not merely the default.
    pub is_bootstrap_expect_given: bool,
    /// Gossip addresses, `HOST:PORT`, of nodes to join.
    pub join: Vec<String>,
    /// The file with the gossip keys; the first one seals, all of them open.
    pub gossip_key_file: Option<PathBuf>,
    /// Plain text and a public gossip key are accepted off loopback.
    pub insecure: bool,
    /// The zone it is in.
    pub zone: Option<String>,
    /// Labels that resources select nodes by.
    pub labels: BTreeMap<String, String>,
    /// Proxy worker threads.
    pub workers: usize,
    /// Threads of the store.
    pub control_threads: usize,
    /// Where a Listener with `bind: ":8080"` binds.
    pub proxy_ip: IpAddr,
    /// Whom to ask for the names of endpoints; none: whom the system asks.
    pub dns_servers: Vec<SocketAddr>,
    /// How often the members compare their states while this one leads; `None`: never.
    pub corruption_check_interval: Option<Duration>,
    /// How long it serves on when it stops, while it says at `/ready` that it is not: for load balancers to notice.
    pub drain_delay: Duration,
    /// How long requests under way get then.
    pub drain_time: Duration,
    /// Bytes of each file of the log, 4 KiB to 1 GiB. A small one makes snapshots and purges frequent.
    pub wal_segment_bytes: Option<u64>,
    /// Raft's heartbeat interval and election timeout.
    pub timings: Timings,
    /// The store's limits.
    pub limits: Limits,
    /// The certificates of the client port.
    pub client_tls: TlsFiles,
    /// The certificates of the peer port, and of calls to those of other nodes.
    pub peer_tls: TlsFiles,
    /// The certificates of the admin port.
    pub admin_tls: TlsFiles,
    /// Where and how often it saves snapshots by itself, if it does.
    pub snapshots: Option<SnapshotSchedule>,
}

/// When a node saves snapshots by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotSchedule {
    /// The folder; made if it is missing.
    pub dir: PathBuf,
    /// The time between two.
    pub interval: Duration,
    /// How many of this node's are kept: the newest.
    pub keep: usize,
}

/// The files of one port's TLS, all in PEM; none: it speaks plain text.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The port's certificate.
    pub cert: Option<PathBuf>,
    /// Its private key.
    pub key: Option<PathBuf>,
    /// The CA of those who may connect.
    pub trusted_ca: Option<PathBuf>,
}

/// The settings of one port's [`TlsFiles`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TlsFlags {
    cert: &'static str,
    key: &'static str,
    trusted_ca: &'static str,
}

const CLIENT_TLS: TlsFlags = TlsFlags {
    cert: "--client-cert-file",
    key: "--client-key-file",
    trusted_ca: "--client-trusted-ca-file",
};

const PEER_TLS: TlsFlags = TlsFlags {
    cert: "--peer-cert-file",
    key: "--peer-key-file",
    trusted_ca: "--peer-trusted-ca-file",
};

const ADMIN_TLS: TlsFlags = TlsFlags {
    cert: "--admin-cert-file",
    key: "--admin-key-file",
    trusted_ca: "--admin-trusted-ca-file",
};

impl TlsFiles {
    /// Whether any of them is given.
    pub(crate) fn is_configured(&self) -> bool {
        self.cert.is_some() || self.key.is_some() || self.trusted_ca.is_some()
    }

    fn validate(&self, flags: TlsFlags) -> Result<(), OptionsError> {
        let missing = match (&self.cert, &self.key) {
            (None, _) if self.is_configured() => Some(flags.cert),
            (Some(_), None) => Some(flags.key),
            _ => None,
        };
        let given = [
            self.key.as_ref().map(|_| flags.key),
            self.cert.as_ref().map(|_| flags.cert),
            self.trusted_ca.as_ref().map(|_| flags.trusted_ca),
        ];
        match (missing, given.into_iter().flatten().next()) {
            (Some(missing), Some(given)) => Err(OptionsError::IncompleteTls { given, missing }),
            _ => Ok(()),
        }
    }

    fn files(&self, flags: TlsFlags) -> Option<tls::TlsFiles> {
        let named = |setting, path: &Option<PathBuf>| {
            let path = path.as_ref()?;
            Some(PemSource::new(setting, path))
        };
        let identity = named(flags.cert, &self.cert).zip(named(flags.key, &self.key));
        identity.map(|identity| tls::TlsFiles {
            identity: Some(identity),
            trusted_ca: named(flags.trusted_ca, &self.trusted_ca),
        })
    }
}

/// The settings cannot be meant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// No one can connect to a wildcard.
    #[error(
        "--advertise-{port}-addr {address}: others connect to this address, so it cannot be a \
         wildcard; give an IP address or a name of this machine"
    )]
    Wildcard {
        /// The port.
        port: &'static str,
        /// What it would advertise.
        address: HostPort,
    },
    /// Gossip has one socket.
    #[error("--gossip-addr takes one address; use 0.0.0.0:PORT to listen on all interfaces")]
    SeveralGossipAddresses,
    /// Progress notifications without a pause.
    #[error("--watch-progress-notify-interval must be at least 100ms")]
    WatchProgress,
    /// Plain text off loopback.
    #[error(
        "--{flag} {address} is not on loopback and speaks plain text; {remedy}use a loopback \
         address, or give --insecure if the network is trusted"
    )]
    Plaintext {
        /// The flag.
        flag: &'static str,
        /// Its value.
        address: HostPort,
        /// The settings that help.
        remedy: &'static str,
    },
    /// A certificate without its key, or the like.
    #[error("{given} needs {missing}, too; give both, or none")]
    IncompleteTls {
        /// The setting that is given.
        given: &'static str,
        /// The one that is missing.
        missing: &'static str,
    },
    /// A published gossip key off loopback.
    #[error(
        "--gossip-addr {0} is not on loopback; make a key with `skein keygen -o gossip.key`, give \
         it to every node and start each with --gossip-key-file gossip.key (or --insecure)"
    )]
    NoGossipKey(HostPort),
    /// No or too many founding nodes.
    #[error("--bootstrap-expect {0}: give 1 to {BOOTSTRAP_EXPECT_MAX}; 3 or 5 are usual")]
    BootstrapExpect(usize),
    /// Several founding nodes cannot find each other.
    #[error(
        "--bootstrap-expect {0} needs --join: the gossip address of at least one of the other \
         founding nodes"
    )]
    ExpectWithoutJoin(usize),
    /// No or absurdly many workers.
    #[error("--workers {0}: give 1 to {WORKERS_MAX}; leave it out for one per core")]
    Workers(usize),
    /// No or absurdly many threads.
    #[error(
        "--control-threads {0}: give 1 to {WORKERS_MAX}; leave it out for half the cores, at most {CONTROL_THREADS_DEFAULT_MAX}"
    )]
    ControlThreads(usize),
    /// Requests that no mesh could carry, or that carry nothing.
    #[error(
        "--max-request-bytes {0}B: give {low}B to {high}MiB",
        low = REQUEST_BYTES.start(),
        high = REQUEST_BYTES.end() >> 20
    )]
    RequestBytes(usize),
    /// Transactions of nothing, or endless ones.
    #[error("--max-txn-ops {0}: give {low} to {high}", low = TXN_OPS.start(), high = TXN_OPS.end())]
    TxnOps(usize),
    /// Leases that end before anybody could keep them, or after nobody waits for it any more.
    #[error(
        "--min-lease-ttl {0}s: give {low}s to {high}s",
        low = LEASE_TTL_MIN.start(),
        high = LEASE_TTL_MIN.end()
    )]
    LeaseTtl(i64),
    /// Snapshots without end, or none at all.
    #[error("--snapshot-every must be at least 1s, and --snapshot-keep at least 1")]
    SnapshotSchedule,
    /// Snapshots that would be lost together with what they are of.
    #[error(
        "--snapshot-dir {0} is within the data directory, and would be lost together with it; give a \
         folder elsewhere, best on another disk"
    )]
    SnapshotDirInDataDir(PathBuf),
    /// A store without room.
    #[error("--quota {0}B: give at least {least}MiB, or 0B for the default", least = QUOTA_BYTES.start() >> 20)]
    Quota(u64),
}

impl NodeOptions {
    /// The defaults for a node of this name.
    pub fn new(name: NodeName) -> Self {
        Self {
            name,
            data_dir: PathBuf::from("./skein-data"),
            addresses: Addresses::default(),
            bootstrap_expect: 1,
            is_bootstrap_expect_given: false,
            join: Vec::new(),
            gossip_key_file: None,
            insecure: false,
            zone: None,
            labels: BTreeMap::new(),
            workers: cores(),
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
        }
    }

    /// Checks the rules that hold among the settings.
    pub fn validate(&self) -> Result<(), OptionsError> {
        for (port, addresses) in self.addresses.by_name() {
            if addresses.advertise.host().is_wildcard() {
                let address = addresses.advertise.clone();
                return Err(OptionsError::Wildcard { port, address });
            }
        }
        if self.addresses.gossip.listen.len() > 1 {
            return Err(OptionsError::SeveralGossipAddresses);
        }
        if !self.insecure {
            self.validate_plaintext()?;
            if let (Some(address), None) = (self.addresses.gossip.exposed(), &self.gossip_key_file)
            {
                return Err(OptionsError::NoGossipKey(address.clone()));
            }
        }
        self.admin_tls.validate(ADMIN_TLS)?;
        self.client_tls.validate(CLIENT_TLS)?;
        self.peer_tls.validate(PEER_TLS)?;
        if self.peer_tls.cert.is_some() && self.peer_tls.trusted_ca.is_none() {
            // Between nodes both sides are checked.
            return Err(OptionsError::IncompleteTls {
                given: PEER_TLS.cert,
                missing: PEER_TLS.trusted_ca,
            });
        }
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

    /// The files of the client port, if it speaks TLS.
    pub(crate) fn client_files(&self) -> Option<tls::TlsFiles> {
        self.client_tls.files(CLIENT_TLS)
    }

    /// The files of the peer port, if it speaks TLS.
    pub(crate) fn peer_files(&self) -> Option<tls::TlsFiles> {
        self.peer_tls.files(PEER_TLS)
    }

    /// The files of the admin port, if it speaks TLS.
    pub(crate) fn admin_files(&self) -> Option<tls::TlsFiles> {
        self.admin_tls.files(ADMIN_TLS)
    }

    /// Whether admin clients off loopback may read more than `/ready` and `/metrics`.
    pub(crate) fn trusts_remote_admin_clients(&self) -> bool {
        self.insecure || self.admin_tls.trusted_ca.is_some()
    }

    fn validate_plaintext(&self) -> Result<(), OptionsError> {
        let client_remedy = "give --client-cert-file and --client-key-file, ";
        let peer_remedy = "give --peer-cert-file, --peer-key-file and --peer-trusted-ca-file, ";
        let plain = [
            (
                "client-addr",
                &self.addresses.client,
                client_remedy,
                self.client_tls.is_configured(),
            ),
            (
                "peer-addr",
                &self.addresses.peer,
                peer_remedy,
                self.peer_tls.is_configured(),
            ),
        ];
        for (flag, port, remedy, is_tls) in plain {
            if let Some(address) = port.exposed().filter(|_| !is_tls) {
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
