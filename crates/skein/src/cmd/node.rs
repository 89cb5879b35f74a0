//! `skein node`: resolves the node's options and runs it.
//!
//! Flags override the config file, which overrides the defaults.

mod addresses;
mod flags;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use model::NodeName;
use node::{
    AddressFlags, Addresses, HistoryLimits, Limits, NodeOptions, SnapshotSchedule, TlsFiles,
};
use proxy_config::{Size, Time};
use store_raft::Timings;
use telemetry::LogFormat;

pub(crate) use self::flags::Node;
use crate::allocator;
use crate::client::options::duration;
use crate::error::CommandError;
use crate::output::Output;

/// Default interval and retention of scheduled snapshots.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(3_600);
const SNAPSHOT_KEEP: usize = 24;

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

/// Parses a duration; a bare number means milliseconds.
fn millis(flag: &str, text: Option<&str>) -> Result<Option<Duration>, CommandError> {
    let parse = |text: &str| match text.parse() {
        Ok(millis) => Ok(Duration::from_millis(millis)),
        Err(_) => {
            duration(text).map_err(|error| CommandError::usage(format!("{flag} {text}: {error}")))
        }
    };
    text.map(parse).transpose()
}

impl Node {
    /// Runs the node until it is asked to stop.
    pub(crate) fn run(self, output: &mut Output<'_>) -> ExitCode {
        crate::parent::exit_with_parent();
        allocator::disable_huge_pages();
        allocator::spawn_purge_thread();
        let result = self.resolve().and_then(|(options, log_format)| {
            telemetry::init_logging(log_format)
                .map_err(|error| CommandError::usage(error.to_string()))?;
            node::run(options).map_err(|error| CommandError::failed(error.to_string()))
        });
        if !telemetry::flush_log() {
            // Standard error is blocked, so writing the error would block too.
            return result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
        }
        output.finish(result)
    }

    fn resolve(self) -> Result<(NodeOptions, LogFormat), CommandError> {
        let file = self
            .config
            .as_deref()
            .map(read)
            .transpose()?
            .unwrap_or_default();
        let merged = self.merged_with(file);
        let (addresses, timings) = (merged.addresses(), merged.timings()?);
        let limits = merged.limits(default_limits(&timings))?;
        let snapshots = merged.schedule()?;
        let name = match merged.name {
            Some(name) => name,
            None => host_name()?,
        };
        let format = merged.log_format.as_deref().unwrap_or("text");
        let format = format
            .to_ascii_lowercase()
            .parse()
            .map_err(|error: telemetry::LoggingError| CommandError::usage(error.to_string()))?;
        let default = NodeOptions::new(name);
        let corruption_check_interval = merged.corruption_check_interval.as_deref();
        let corruption_check_interval = duration_or_never(
            "--corruption-check-interval",
            corruption_check_interval,
            default.corruption_check_interval,
        )?;
        let options = NodeOptions {
            data_dir: merged.data_dir.unwrap_or(default.data_dir),
            addresses,
            timings,
            bootstrap_expect: merged.bootstrap_expect.unwrap_or(default.bootstrap_expect),
            is_bootstrap_expect_given: merged.bootstrap_expect.is_some(),
            join: merged.join,
            gossip_key_file: merged.gossip_key_file,
            insecure: merged.insecure,
            zone: merged.zone,
            labels: merged.labels,
            workers: merged.workers.unwrap_or(default.workers),
            control_threads: merged.control_threads.unwrap_or(default.control_threads),
            proxy_ip: merged.proxy_ip.unwrap_or(default.proxy_ip),
            dns_servers: merged.dns_servers,
            corruption_check_interval,
            drain_delay: merged
                .drain_delay
                .map_or(default.drain_delay, |time| time.0),
            drain_time: merged.drain_time.map_or(default.drain_time, |time| time.0),
            wal_segment_bytes: merged.wal_segment_size.map(|size| size.0),
            limits,
            client_tls: TlsFiles {
                cert: merged.client_cert_file,
                key: merged.client_key_file,
                trusted_ca: merged.client_trusted_ca_file,
            },
            snapshots,
            peer_tls: TlsFiles {
                cert: merged.peer_cert_file,
                key: merged.peer_key_file,
                trusted_ca: merged.peer_trusted_ca_file,
            },
            admin_tls: TlsFiles {
                cert: merged.admin_cert_file,
                key: merged.admin_key_file,
                trusted_ca: merged.admin_trusted_ca_file,
            },
            name: default.name,
        };
        options
            .validate()
            .map_err(|error| CommandError::usage(error.to_string()))?;
        Ok((options, format))
    }

    fn addresses(&self) -> Addresses {
        use addresses::port;
        let flags = AddressFlags {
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
        };
        flags.complete(node::default_route_ip)
    }

    fn timings(&self) -> Result<Timings, CommandError> {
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
        Ok(Limits {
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
    let text = proxy_config::decode_text(&shown, &bytes);
    let settings = text.and_then(|text| proxy_config::parse_settings(&shown, &text));
    settings.map_err(|errors| {
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        CommandError::usage(format!("--config {}", errors.join(" | ")))
    })
}

fn host_name() -> Result<NodeName, CommandError> {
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
