//! The codes of problems. Alerts select them, so a released code keeps its name.

/// The command that shows a node's log.
const LOG: &str = "journalctl -u skein -p warning  # on {name}";
/// The command that shows what fills the store.
const USAGE: &str = "skein ui  # the Store page has the largest prefixes";
/// The command that shows every certificate. `skein cert list` shows only the managed ones.
const CERTIFICATES: &str = "skein ui  # the Certificates page lists them";

macro_rules! codes {
    ($($variant:ident = $name:literal, $command:expr;)*) => {
        /// A kind of problem. Each has an entry in `docs/operate/troubleshooting.md`, and one alert.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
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
        }
    };
}

codes! {
    NoQuorum = "no-quorum", "skein status";
    QuorumAtRisk = "quorum-at-risk", "skein status";
    VoterUnhealthy = "voter-unhealthy", "skein status";
    QuotaLow = "quota-low", USAGE;
    StoreFull = "store-full", USAGE;
    QuotaExceedsMemory = "quota-exceeds-memory", "free -m  # on {name}";
    StoreStopped = "store-stopped", LOG;
    StoreCorrupt = "store-corrupt", LOG;
    StoreDiverged = "store-diverged", "skein status";
    CorruptionCheckStalled = "corruption-check-stalled", "skein status";
    GreedyClient = "greedy-client", "skein events --kind problem";
    KeysUnreadable = "keys-unreadable", "skein kv history KEY";
    LeaderChanges = "leader-changes", "skein events --kind election";
    StoreCallsFailing = "store-calls-failing", LOG;
    SlowFsync = "slow-fsync", "skein status";
    SlowLink = "slow-link", "skein status";
    NodeDown = "node-down", "skein events --node {name}";
    NodeCrashing = "node-crashing", LOG;
    NodeUnseen = "node-unseen", "skein status";
    NodeUnexamined = "node-unexamined", "skein status";
    NodeError = "node-error", LOG;
    TaskFailed = "task-failed", LOG;
    WorkersFailing = "workers-failing", LOG;
    WorkersSaturated = "workers-saturated", "skein top --node {name}";
    DescriptorsLow = "descriptors-low", "skein top --node {name}";
    PortBlocked = "port-blocked", "skein peers";
    VersionsDiffer = "versions-differ", "skein peers";
    ClockOffset = "clock-offset", "timedatectl  # on {name}";
    DiskLow = "disk-low", "df -h  # on {name}";
    DiskFull = "disk-full", "df -h  # on {name}";
    LogFailing = "log-failing", LOG;
    LogLinesDropped = "log-lines-dropped", LOG;
    SpansDropped = "spans-dropped", LOG;
    BackupFailing = "backup-failing", LOG;
    BackupUnrestorable = "backup-unrestorable", "skein snapshot key show";
    ConfigStale = "config-stale", "skein status";
    ConfigRejected = "config-rejected", "skein status";
    ConfigWarning = "config-warning", "skein status";
    FilterStartFailed = "filter-start-failed", "skein status";
    NodePinned = "node-pinned", "skein status";
    RolloutPaused = "rollout-paused", "skein rollout status";
    RolloutReverted = "rollout-reverted", "skein rollout status";
    CertificateExpiring = "certificate-expiring", CERTIFICATES;
    CertificateExpired = "certificate-expired", CERTIFICATES;
    CertificateMissing = "certificate-missing", "skein cert list";
    CertificateUnusable = "certificate-unusable", CERTIFICATES;
    ServiceCertificateOverdue = "service-certificate-overdue", "skein cert list --services";
    ServiceCertificateMissing = "service-certificate-missing", "skein cert list --services";
    NoHealthyEndpoint = "no-healthy-endpoint", "skein endpoints";
    EndpointsDown = "endpoints-down", "skein endpoints";
    ClusterOverflow = "cluster-overflow", "skein errors";
    RequestsFailing = "requests-failing", "skein errors";
    FiltersFailing = "filters-failing", "skein errors";
    DnsFailing = "dns-failing", "getent hosts {name}";
    ServiceHostFailing = "service-host-failing", LOG;
    SettingsFailed = "settings-failed", "skein services {name}";
    LoginsFailing = "logins-failing", "skein errors";
    XdsRejected = "xds-rejected", "skein xds clients";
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

    /// Whether it is an error although `skein doctor` only warns. Scripts rely on the doctor's exit
    /// code, which an application's failure or a check that 0.4 lacked must not change.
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
    use super::*;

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
