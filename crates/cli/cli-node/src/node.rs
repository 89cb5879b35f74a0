//! `skein node`, `skein serve`, `skein init` and `skein join`: resolve a node's options and run it.
//!
//! Flags override the config file, which overrides the defaults.

mod addresses;
mod advertised;
mod arrival;
mod detection;
mod flags;
mod init;
mod join;
mod launch;
mod machine;
mod outbound;
mod own_session;
mod owner;
mod preflight;
mod provision;
mod serve;
mod standalone;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use cli_base::client::identity::DEFAULT_DATA_DIR;
use cli_base::client::options::{duration, variable};
use cli_base::client::server_address::ServerAddress;
use cli_base::error::CommandError;
use cli_base::output::Output;
use mesh_identity::{Credentials, CredentialsDir};
use model::{Host, HostPort, NodeName, ServiceRange};
use node_base::options::addresses::{AddressFlags, Addresses, PortAddresses};
use node_base::options::fleet::FleetOptions;
use node_base::options::services::ServiceAddresses;
use node_base::options::{NodeOptions, SnapshotSchedule, TlsFiles};
use proxy_config::{Size, Time};
use store_raft::Timings;
use store_server::{HistoryLimits, Limits};
use telemetry::LogFormat;

use self::advertised::is_ipv6_only;

pub use self::flags::Node;
pub use self::init::Init;
pub use self::join::Join;
use self::launch::{Settings, run};
use self::outbound::Outbound;
pub(crate) use self::owner::act_as_owner;
pub use self::provision::Provision;
pub use self::serve::Serve;
use self::standalone::ServeRecord;

/// Default interval and retention of scheduled snapshots.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(3_600);
const SNAPSHOT_KEEP: usize = 24;

/// With the hosts of a server's ports, this is what a join may ask for.
const TLS_NAMES_MAX: usize = 12;
/// An agent must outlast a restart of itself, or of the server that it connects to.
const DEAD_AGENT_TIME_MIN: Duration = Duration::from_secs(10);
/// The digests of a larger cell take too many datagrams.
const CELL_SIZES: std::ops::RangeInclusive<u16> = 2..=500;

/// Parses a duration, or `never` as `None`.
fn duration_or_never(
    flag: &str,
    text: Option<&str>,
    default: Option<Duration>,
) -> Result<Option<Duration>, CommandError> {
    match text {
        None => Ok(default),
        Some(text) if text.trim().eq_ignore_ascii_case("never") => Ok(None),
        Some(text) => match duration(text) {
            Ok(time) => Ok(Some(time)),
            Err(error) => Err(CommandError::usage(format!(
                "{flag} {text}: {error}, or `never`"
            ))),
        },
    }
}

/// The store's default limits, raised where they must outlast an election.
fn default_limits(timings: &Timings) -> Limits {
    let default = Limits::default();
    let longer = timings.request.saturating_sub(Timings::default().request);
    let election_seconds = timings.election_max.as_millis().div_ceil(1000) as i64;
    Limits {
        request_deadline: default.request_deadline + longer,
        leader_wait: default.leader_wait + longer,
        lease_ttl_min: default.lease_ttl_min.max(election_seconds),
        ..default
    }
}

/// Parses a duration; a bare number is in `unit`, as for etcd's flag of that name.
fn duration_in(
    unit: fn(u64) -> Duration,
    flag: &str,
    text: Option<&str>,
) -> Result<Option<Duration>, CommandError> {
    let parse = |text: &str| match text.parse() {
        Ok(number) => Ok(unit(number)),
        Err(_) => {
            duration(text).map_err(|error| CommandError::usage(format!("{flag} {text}: {error}")))
        }
    };
    text.map(parse).transpose()
}

impl Node {
    /// Runs the node until it is asked to stop.
    pub fn run(self, output: &mut Output<'_>) -> ExitCode {
        run(output, |_| self.with_config_file()?.resolve())
    }

    fn with_config_file(self) -> Result<Self, CommandError> {
        let file = self.config.as_deref().map(read).transpose()?;
        Ok(self.merged_with(file.unwrap_or_default()))
    }

    fn data_dir(&self) -> PathBuf {
        let from_environment = || variable("SKEIN_DATA_DIR").map(PathBuf::from);
        let given = self.data_dir.clone().or_else(from_environment);
        given.unwrap_or_else(|| DEFAULT_DATA_DIR.into())
    }

    fn credentials_dir(&self) -> CredentialsDir {
        CredentialsDir::of_node(&self.data_dir())
    }

    /// Applies the defaults. With the built-in CA, the data directory supplies some of them.
    fn resolve(mut self) -> Result<Settings, CommandError> {
        let Some(Credentials { profile, trust, .. }) = self.credentials_dir().load()? else {
            let addresses = self
                .address_flags()
                .complete(node_base::net::routes::default_route_ip);
            return self.settings(addresses, false);
        };
        if let Some(name) = self.name.as_ref().filter(|name| **name != profile.name) {
            return Err(CommandError::usage(format!(
                "--name {name}: {} belongs to the node `{}`, which cannot be renamed; remove \
                 --name, or use another --data-dir",
                self.data_dir().display(),
                profile.name
            )));
        }
        let flags = self.address_flags();
        let choice = detection::choose(&flags, &profile, &trust, &ServerAddress::all(&self.server));
        self.name = Some(profile.name);
        self.zone = profile.labels.get("zone").cloned().or(self.zone);
        self.labels.extend(profile.labels);
        if self.tls_san.is_empty() {
            self.tls_san = profile.tls_names.iter().flat_map(|it| it.parse()).collect();
        }
        if self.files_root.is_empty() {
            let record = ServeRecord::load(&self.data_dir())?;
            self.files_root
                .extend(record.iter().flat_map(ServeRecord::files_roots).cloned());
        }
        // During an adoption the ports still admit old clients, so none is exposed by default.
        let addresses = match &choice.advertised {
            Some(advertised) if !trust.adopting => {
                advertised::complete(flags, &advertised.host, is_ipv6_only)
            }
            _ => flags.complete(node_base::net::routes::default_route_ip),
        };
        let mut settings = self.settings(addresses, true)?;
        settings.options.fleet.advertise = choice.advertised;
        settings.notice = choice.notice;
        Ok(settings)
    }

    /// The settings of a node that `init` or `join` is about to set up.
    fn resolve_new(self, host: &Host) -> Result<Settings, CommandError> {
        let addresses = advertised::complete(self.address_flags(), host, is_ipv6_only);
        preflight::check_flags(&self)?;
        self.settings(addresses, true)
    }

    /// The settings of a node that was just set up to advertise `host`.
    fn resolve_first(self, host: &Host) -> Result<Settings, CommandError> {
        let dir = self.credentials_dir();
        if let Some(mut credentials) = dir.load()? {
            let is_detected = advertised::host_of_flags(&self.address_flags()).is_none();
            credentials.profile.is_advertise_detected = Some(is_detected && !host.is_loopback());
            dir.save(&credentials)?;
        }
        self.resolve()
    }

    /// The host that a new node advertises, unless this machine has no route.
    fn advertised_host(&self, servers: &[HostPort]) -> Option<Host> {
        let detected = || {
            node_base::net::routes::ip_towards(servers)
                .or_else(node_base::net::routes::default_route_ip)
                .map(Host::Ip)
        };
        advertised::host_of_flags(&self.address_flags()).or_else(detected)
    }

    fn fleet(&self, has_builtin_ca: bool) -> Result<FleetOptions, CommandError> {
        let (flag, limit) = (
            "--remove-dead-agents-after",
            self.remove_dead_agents_after.as_deref(),
        );
        let limit = duration_or_never(flag, limit, None)?;
        let problem = if limit.is_some_and(|limit| limit < DEAD_AGENT_TIME_MIN) {
            format!("{flag} must be at least {}", Time(DEAD_AGENT_TIME_MIN))
        } else if (self.gossip_cell_size).is_some_and(|size| !CELL_SIZES.contains(&size)) {
            let (least, most) = CELL_SIZES.into_inner();
            format!("--gossip-cell-size must be from {least} to {most}")
        } else if self.tls_san.len() > TLS_NAMES_MAX || self.tls_san.iter().any(Host::is_wildcard) {
            format!("--tls-san takes up to {TLS_NAMES_MAX} host names or specific IP addresses")
        } else if !has_builtin_ca && self.server.len() + self.tls_san.len() > 0 {
            "--server and --tls-san need the built-in CA; set the node up with `skein init` or `skein join`".to_owned()
        } else {
            return Ok(FleetOptions {
                advertise: None,
                token_root: None,
                servers: ServerAddress::all(&self.server),
                tls_names: self.tls_san.iter().map(Host::to_string).collect(),
                remove_dead_agents_after: limit,
                gossip_cell_size: self.gossip_cell_size,
            });
        };
        Err(CommandError::usage(problem))
    }

    fn settings(
        self,
        addresses: Addresses,
        has_builtin_ca: bool,
    ) -> Result<Settings, CommandError> {
        let (data_dir, timings) = (self.data_dir(), self.timings()?);
        let (log_format, outbound) = (self.log_format()?, Outbound::of(&self)?);
        let limits = self.limits(default_limits(&timings))?;
        let (snapshots, fleet) = (self.schedule()?, self.fleet(has_builtin_ca)?);
        let services = self.service_addresses()?;
        let (xds, xds_tls) = (self.xds_addresses(&addresses), self.xds_tls());
        let default = NodeOptions::new(self.name.map_or_else(host_name, Ok)?);
        let corruption_check_interval = duration_or_never(
            "--corruption-check-interval",
            self.corruption_check_interval.as_deref(),
            default.corruption_check_interval,
        )?;
        let options = NodeOptions {
            data_dir,
            addresses,
            services,
            fleet,
            timings,
            bootstrap_expect: self.bootstrap_expect.unwrap_or(default.bootstrap_expect),
            is_bootstrap_expect_given: self.bootstrap_expect.is_some(),
            join: self.join,
            gossip_key_file: self.gossip_key_file,
            insecure: self.insecure,
            has_builtin_ca,
            public_metrics: self.public_metrics,
            audit_log: self.audit_log.clone(),
            zone: self.zone,
            labels: self.labels,
            workers: self.workers.unwrap_or(default.workers),
            files_roots: self.files_root,
            config_gate: None,
            acme_dns_command: self.acme_dns_command,
            control_threads: self.control_threads.unwrap_or(default.control_threads),
            proxy_ip: self.proxy_ip.unwrap_or(default.proxy_ip),
            dns_servers: self.dns_servers,
            corruption_check_interval,
            drain_delay: self.drain_delay.map_or(default.drain_delay, |time| time.0),
            drain_time: self.drain_time.map_or(default.drain_time, |time| time.0),
            wal_segment_bytes: self.wal_segment_size.map(|size| size.0),
            limits,
            client_tls: TlsFiles {
                cert: self.client_cert_file,
                key: self.client_key_file,
                trusted_ca: self.client_trusted_ca_file,
            },
            snapshots,
            peer_tls: TlsFiles {
                cert: self.peer_cert_file,
                key: self.peer_key_file,
                trusted_ca: self.peer_trusted_ca_file,
            },
            admin_tls: TlsFiles {
                cert: self.admin_cert_file,
                key: self.admin_key_file,
                trusted_ca: self.admin_trusted_ca_file,
            },
            xds,
            xds_tls,
            name: default.name,
        };
        Settings::new(options, log_format, outbound, self.check)
    }

    /// In place of a wildcard, the port advertises the host by which other nodes reach this one.
    fn xds_addresses(&self, others: &Addresses) -> Option<PortAddresses> {
        let port = addresses::port(self.xds_addr.as_ref(), self.advertise_xds_addr.as_ref());
        port.complete_optional(|| {
            let gossip = others.gossip.advertise.host();
            let is_local = gossip.is_loopback();
            let routed = || {
                node_base::net::routes::default_route_ip()
                    .filter(|_| is_local)
                    .map(Host::Ip)
            };
            self.advertise.clone().or_else(routed).unwrap_or(gossip)
        })
    }

    fn xds_tls(&self) -> TlsFiles {
        TlsFiles {
            cert: self.xds_cert_file.clone(),
            key: self.xds_key_file.clone(),
            trusted_ca: self.xds_trusted_ca_file.clone(),
        }
    }

    fn log_format(&self) -> Result<LogFormat, CommandError> {
        let format = self.log_format.as_deref().unwrap_or("text");
        let format = format.to_ascii_lowercase().parse();
        format.map_err(|error: telemetry::LoggingError| CommandError::usage(error.to_string()))
    }

    fn address_flags(&self) -> AddressFlags {
        use addresses::port;
        AddressFlags {
            client: port(
                self.client_addr.as_ref(),
                self.advertise_client_addr.as_ref(),
            ),
            peer: port(self.peer_addr.as_ref(), self.advertise_peer_addr.as_ref()),
            gossip: port(
                self.gossip_addr.as_ref(),
                self.advertise_gossip_addr.as_ref(),
            ),
            admin: port(self.admin_addr.as_ref(), self.advertise_admin_addr.as_ref()),
            advertise: self.advertise.clone(),
        }
    }

    fn service_addresses(&self) -> Result<ServiceAddresses, CommandError> {
        let parse = |text: &str| {
            let usage = |error| CommandError::usage(format!("--service-range {text}: {error}"));
            text.parse::<ServiceRange>().map_err(usage)
        };
        let range = self.service_range.as_deref().map(parse).transpose()?;
        Ok(ServiceAddresses {
            bind: self.service_bind,
            range: range.unwrap_or_default(),
            dns: self.service_dns,
            socket: self.service_socket.clone().unwrap_or_default(),
        })
    }

    fn timings(&self) -> Result<Timings, CommandError> {
        let millis = |flag, text| duration_in(Duration::from_millis, flag, text);
        let heartbeat = millis("--heartbeat-interval", self.heartbeat_interval.as_deref())?;
        let election = millis("--election-timeout", self.election_timeout.as_deref())?;
        let timings = Timings::new(
            heartbeat.unwrap_or(Timings::HEARTBEAT_INTERVAL),
            election.unwrap_or(Timings::ELECTION_TIMEOUT),
        );
        timings.map_err(|error| {
            CommandError::usage(format!("--heartbeat-interval, --election-timeout: {error}"))
        })
    }

    fn schedule(&self) -> Result<Option<SnapshotSchedule>, CommandError> {
        let Some(dir) = self.snapshot_dir.clone() else {
            if self.snapshot_interval.is_some() || self.snapshot_keep.is_some() {
                let text = "--snapshot-interval and --snapshot-keep require --snapshot-dir";
                return Err(CommandError::usage(text));
            }
            return Ok(None);
        };
        Ok(Some(SnapshotSchedule {
            dir,
            interval: self
                .snapshot_interval
                .map_or(SNAPSHOT_INTERVAL, |time| time.0),
            keep: self.snapshot_keep.unwrap_or(SNAPSHOT_KEEP),
        }))
    }

    fn limits(&self, default: Limits) -> Result<Limits, CommandError> {
        let bytes = |size: Size| usize::try_from(size.0).unwrap_or(usize::MAX);
        let history = default.history;
        let remove_dead_after = self.remove_dead_after.as_deref();
        let (flag, default_after) = ("--remove-dead-after", default.remove_dead_after);
        let remove_dead_after = duration_or_never(flag, remove_dead_after, default_after)?;
        let token_ttl = self.auth_token_ttl.as_deref();
        let token_ttl = duration_in(Duration::from_secs, "--auth-token-ttl", token_ttl)?;
        Ok(Limits {
            auth_token_ttl: token_ttl.unwrap_or(default.auth_token_ttl),
            request_bytes: self.max_request_bytes.map_or(default.request_bytes, bytes),
            txn_ops: self.max_txn_ops.unwrap_or(default.txn_ops),
            lease_ttl_min: self
                .min_lease_ttl
                .map_or(default.lease_ttl_min, |Time(time)| {
                    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
                }),
            // As in etcd, 0 selects the default.
            quota_bytes: match self.quota {
                None | Some(Size(0)) => default.quota_bytes,
                Some(Size(bytes)) => bytes,
            },
            history: HistoryLimits {
                retention: self
                    .history_retention
                    .map_or(history.retention, |time| time.0),
                min_revisions: self.history_min_revisions.unwrap_or(history.min_revisions),
                max_bytes: self.history_max_bytes.map_or(history.max_bytes, |it| it.0),
            },
            remove_dead_after,
            watch_progress_interval: self
                .watch_progress_notify_interval
                .map_or(default.watch_progress_interval, |time| time.0),
            ..default
        })
    }
}

fn read(path: &Path) -> Result<Node, CommandError> {
    let shown = path.display().to_string();
    let bytes = std::fs::read(path)
        .map_err(|error| CommandError::usage(format!("--config {shown}: {error}")))?;
    let text = proxy_syntax::decode_text(&shown, &bytes);
    let settings = text.and_then(|text| proxy_syntax::parse_settings(&shown, &text));
    settings.map_err(|errors| {
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        CommandError::usage(format!("--config {}", errors.join(" | ")))
    })
}

/// The default name of a node.
pub(crate) fn host_name() -> Result<NodeName, CommandError> {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy().into_owned();
    host.parse().map_err(|error| {
        CommandError::usage(format!(
            "the host name is not a valid node name: {error}; set --name"
        ))
    })
}

#[cfg(test)]
mod tests;
