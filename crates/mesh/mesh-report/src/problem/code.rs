//! The codes of problems. Alerts select them, so a released code keeps its name.
//!
//! A code's doc comment becomes its entry in `docs/operate/troubleshooting.md`, so links in it are
//! relative to that page.

/// The command that shows a node's log.
const LOG: &str = "journalctl -u skein -p warning  # on {name}";
/// The command that shows what fills the store.
const USAGE: &str = "skein ui  # the Store page has the largest prefixes";
/// The command that shows every certificate. `skein cert list` shows only the managed ones.
const CERTIFICATES: &str = "skein ui  # the Certificates page lists them";

macro_rules! codes {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal, $command:expr;)*) => {
        /// A kind of problem. Each has one alert.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $($(#[doc = $doc])+ $variant,)*
        }

        impl Code {
            /// Every code.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Its name in JSON, logs and metrics.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            fn command_template(self) -> &'static str {
                match self {
                    $(Self::$variant => $command,)*
                }
            }

            #[cfg(test)]
            fn doc_comment(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!($($doc),+),)*
                }
            }
        }
    };
}

codes! {
    /// The store has no quorum. Start the stopped servers, or reconnect those that are
    /// [cut off](#down-or-cut-off). [Recover](operations.md#a-lost-quorum) only if their disks are
    /// lost.
    NoQuorum = "no-quorum", "skein status";
    /// One more failure stops writes. Stop no other server. If the mesh has shrunk to two voters,
    /// add one, or accept that by deleting `three-voters` in both data directories.
    QuorumAtRisk = "quorum-at-risk", "skein status";
    /// A running server does not [count as a voter](#voter-health).
    VoterUnhealthy = "voter-unhealthy", "skein status";
    /// The store uses 80 % of `--quota`.
    QuotaLow = "quota-low", USAGE;
    /// New keys are refused. Delete keys, or raise `--quota` on every server.
    StoreFull = "store-full", USAGE;
    /// A server has less memory than twice the quota, and the store already takes 40 % of it. Add
    /// memory.
    QuotaExceedsMemory = "quota-exceeds-memory", "free -m  # on {name}";
    /// A server's disk is [full](operations.md#a-full-disk) or
    /// [damaged](operations.md#a-damaged-disk), or its log was deleted.
    StoreStopped = "store-stopped", LOG;
    /// A server's state differed from the majority's within the hour. If that recurs, test its
    /// memory.
    StoreCorrupt = "store-corrupt", LOG;
    /// The servers' states differ, and no majority agrees on one. Start any server that is down, so
    /// that the majority can [repair the others](operations.md#a-corruption-alarm).
    StoreDiverged = "store-diverged", "skein status";
    /// A server has missed three corruption checks.
    CorruptionCheckStalled = "corruption-check-stalled", "skein status";
    /// In the last minute, a server refused or delayed a client that took too much of its
    /// `connections`, `memory` or `logins`, or refused writes because a client has filled the
    /// `quota`. The message names that user and its addresses. See the
    /// [limits](../reference/limits.md#the-store).
    GreedyClient = "greedy-client", "skein events --kind problem";
    /// Programs get 422 for a prefix, because its keys
    /// [do not form a document](../store/http.md#documents). The message names the key; correct or
    /// delete it.
    KeysUnreadable = "keys-unreadable", "skein kv history KEY";
    /// The mesh has had five leaders in 15 minutes. Check disks, CPU and links.
    LeaderChanges = "leader-changes", "skein events --kind election";
    /// 5 % of the last minute's calls to a server failed, not counting writes refused by a quota or
    /// KeyPolicy, or calls that failed for lack of a quorum.
    StoreCallsFailing = "store-calls-failing", LOG;
    /// Over 1 % of log syncs take about 500 ms or more. `doctor` suggests a faster disk from 16 ms.
    SlowFsync = "slow-fsync", "skein status";
    /// A round trip between servers takes a fifth of the election timeout.
    SlowLink = "slow-link", "skein status";
    /// A node is down. Start it, or remove it, which needs a quorum.
    NodeDown = "node-down", "skein events --node {name}";
    /// A node has restarted five times in 15 minutes without a clean stop. Check its log and
    /// memory.
    NodeCrashing = "node-crashing", LOG;
    /// The node runs, but its gossip is [blocked](#blocked-ports), or it is
    /// [cut off](#down-or-cut-off).
    NodeUnseen = "node-unseen", "skein status";
    /// The node sent no report, so its own problems are unknown.
    NodeUnexamined = "node-unexamined", "skein status";
    /// The node has an error outside its proxy, for example because it reaches no server.
    NodeError = "node-error", LOG;
    /// An internal task exited. Restart the node.
    TaskFailed = "task-failed", LOG;
    /// A proxy worker stalled or panicked. Restart the node.
    WorkersFailing = "workers-failing", LOG;
    /// The workers were 80 % busy for five minutes.
    WorkersSaturated = "workers-saturated", "skein top --node {name}";
    /// The node uses 80 % of its limit of open files.
    DescriptorsLow = "descriptors-low", "skein top --node {name}";
    /// A node's port [cannot be reached](#blocked-ports) from another node.
    PortBlocked = "port-blocked", "skein peers";
    /// The nodes run different versions of Skein. Finish the [upgrade](upgrade.md).
    VersionsDiffer = "versions-differ", "skein peers";
    /// A node's clock is 1 s away from the median of all nodes. Use NTP.
    ClockOffset = "clock-offset", "timedatectl  # on {name}";
    /// Spare disk space is below both 1 GiB and 10 %.
    DiskLow = "disk-low", "df -h  # on {name}";
    /// A directory cannot be written or has no space for a snapshot, or a flag's path does not
    /// respond.
    DiskFull = "disk-full", "df -h  # on {name}";
    /// An access or audit log cannot be written.
    LogFailing = "log-failing", LOG;
    /// A log's reader was too slow in the last minute.
    LogLinesDropped = "log-lines-dropped", LOG;
    /// The [collector](tracing.md) lost spans in the last minute.
    SpansDropped = "spans-dropped", LOG;
    /// A scheduled snapshot failed or is overdue.
    BackupFailing = "backup-failing", LOG;
    /// The last snapshot needs a [recovery key](backups.md).
    BackupUnrestorable = "backup-unrestorable", "skein snapshot key show";
    /// A node [lags behind](#a-node-is-not-synced) the config.
    ConfigStale = "config-stale", "skein status";
    /// A node keeps a resource's [previous version](#a-node-is-not-synced), or cannot open a
    /// Listener.
    ConfigRejected = "config-rejected", "skein status";
    /// A `files` root, registration or endpoint is unusable.
    ConfigWarning = "config-warning", "skein status";
    /// A filter did not start. Fix it, or roll back.
    FilterStartFailed = "filter-start-failed", "skein status";
    /// A node is [pinned](changes.md#when-one-node-breaks) to a version, and misses rollbacks too.
    NodePinned = "node-pinned", "skein status";
    /// A [roll-out](rollouts.md) blocks other changes. Resume or abort it.
    RolloutPaused = "rollout-paused", "skein rollout status";
    /// The latest roll-out was reverted within 15 minutes.
    RolloutReverted = "rollout-reverted", "skein rollout status";
    /// A certificate expires within a week, or its renewal is overdue.
    CertificateExpiring = "certificate-expiring", CERTIFICATES;
    /// A certificate has expired. Replace it; the node needs no restart.
    CertificateExpired = "certificate-expired", CERTIFICATES;
    /// A domain has no certificate, or its order fails.
    CertificateMissing = "certificate-missing", "skein cert list";
    /// New files cannot be loaded, so the previous ones stay in use.
    CertificateUnusable = "certificate-unusable", CERTIFICATES;
    /// A node cannot renew a Service's certificate. Check that the node reaches a server.
    ServiceCertificateOverdue = "service-certificate-overdue", "skein cert list --services";
    /// A node has no valid certificate for a Service, whose calls fail.
    ServiceCertificateMissing = "service-certificate-missing", "skein cert list --services";
    /// A Cluster or Service fails its probes, or every request. The problem names the
    /// [cause](#why-an-endpoint-is-down).
    NoHealthyEndpoint = "no-healthy-endpoint", "skein endpoints";
    /// Some endpoints fail their probes or connections, hang, or are ejected.
    EndpointsDown = "endpoints-down", "skein endpoints";
    /// Requests are rejected at a Cluster's [limits](../traffic/resilience.md), or for lack of
    /// descriptors.
    ClusterOverflow = "cluster-overflow", "skein errors";
    /// On some node, over 5 % of the requests or connections [fail](#requests-fail).
    RequestsFailing = "requests-failing", "skein errors";
    /// Requests fail in a filter. Check the server that it calls.
    FiltersFailing = "filters-failing", "skein errors";
    /// A name does not resolve. Its last endpoints stay in use.
    DnsFailing = "dns-failing", "getent hosts {name}";
    /// A node has a problem with its instances or containers.
    ServiceHostFailing = "service-host-failing", LOG;
    /// An instance failed with new [Settings](../services/settings.md). Apply corrected ones.
    SettingsFailed = "settings-failed", "skein services {name}";
    /// An [`oidc` filter](../traffic/filters/oidc.md) gets errors from its provider.
    LoginsFailing = "logins-failing", "skein errors";
    /// An [xDS client](../migrate/xds.md) keeps its previous config.
    XdsRejected = "xds-rejected", "skein xds clients";
    /// An xDS client lacks a listener or a setting.
    XdsIncomplete = "xds-incomplete", "skein xds clients";
}

impl Code {
    /// The command to run next. Subjects come from config and from agents, so a name that a shell
    /// would interpret is replaced by a placeholder.
    pub(crate) fn command(self, subject: &str) -> String {
        let (kind, name) = subject.split_once('/').unwrap_or(("", subject));
        let template = match (self, kind) {
            (Self::NoHealthyEndpoint | Self::EndpointsDown, "Service") => "skein services {name}",
            (Self::NoHealthyEndpoint | Self::EndpointsDown, "Cluster") => "skein endpoints {name}",
            (Self::RequestsFailing, "Service") => "skein errors --cluster Service/{name}",
            (Self::ClusterOverflow, "Cluster") => "skein errors --cluster {name}",
            (Self::RequestsFailing | Self::FiltersFailing, "VirtualHost") => {
                "skein errors --virtual-host {name}"
            }
            _ => self.command_template(),
        };
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_./:".contains(it);
        template.replace(
            "{name}",
            if name.chars().all(is_plain) {
                name
            } else {
                "NAME"
            },
        )
    }

    /// Whether it is an error even where `skein doctor` only warns. Scripts rely on the doctor's exit
    /// code, which a share of failing requests or a check that 0.4 lacked must not change.
    pub(crate) fn is_error(self) -> bool {
        matches!(
            self,
            Self::NoHealthyEndpoint
                | Self::RequestsFailing
                | Self::FiltersFailing
                | Self::QuorumAtRisk
                | Self::StoreStopped
                | Self::StoreCorrupt
                | Self::StoreDiverged
                | Self::StoreCallsFailing
                | Self::StoreFull
        )
    }
}

#[cfg(test)]
mod tests {
    use testkit::GeneratedPage;

    use super::*;

    #[test]
    fn the_reference_of_problem_codes_is_up_to_date() {
        let row = |code: &Code| {
            let (name, meaning) = (code.as_str(), code.doc_comment().trim());
            format!("| `{name}` | {meaning} | `{}` |\n", code.command("NAME"))
        };
        let mut rows = Vec::from_iter(Code::ALL.iter().map(row));
        rows.sort_unstable();
        let head = "| code | meaning, and what to do | next command |\n|---|---|---|\n";
        GeneratedPage::read("docs/operate/troubleshooting.md")
            .assert_current(|_| format!("{head}{}", rows.concat()));
    }

    #[test]
    fn a_problem_that_a_secret_or_a_file_can_have_leads_to_the_list_of_all_certificates() {
        for code in [
            Code::CertificateExpiring,
            Code::CertificateExpired,
            Code::CertificateUnusable,
        ] {
            assert!(code.command("portal-tls").starts_with("skein ui "));
        }
        let missing = Code::CertificateMissing.command("shop.test");
        assert_eq!(missing, "skein cert list");
    }
}
