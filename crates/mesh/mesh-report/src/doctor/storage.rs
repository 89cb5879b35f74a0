//! The checks of what nodes write: free disk space, log files and backups.

use model::reason::split_remedy;

use super::check::{Check, failure_if, name_nodes};
use super::facts::{Facts, NodeRole};
use crate::problem::Code;
use crate::view::Outcome;

/// A disk is nearly full when it has less than this to spare, and less than a tenth of its size.
const SPARE_BYTES_MIN: u64 = 1 << 30;
/// A snapshot is overdue after two intervals and this long, which allows for writing it.
const BACKUP_MARGIN_SECS: u64 = 60;

pub(super) fn disks(facts: &Facts) -> Check {
    let (mut check, mut least) = (Check::new("disks"), None::<u64>);
    for (node, checkup) in facts.checkups() {
        for disk in &checkup.disks {
            let (directory, free) = (&disk.directory, disk.free_bytes >> 20);
            least = Some(least.unwrap_or(free).min(free));
            let spare = disk.free_bytes.saturating_sub(disk.needed_bytes);
            if let Some(error) = &disk.error {
                let message = format!("its {directory} cannot be used: {error}");
                check.add(
                    Code::DiskFull,
                    Outcome::Failure,
                    Some(node),
                    message,
                    "repair the directory or its file system",
                );
            } else if disk.is_full() || spare < SPARE_BYTES_MIN.min(disk.total_bytes / 10) {
                let needed = disk.needed_bytes.div_ceil(1 << 20);
                let message =
                    format!("its {directory} has {free} MiB free, and needs at least {needed} MiB");
                check.add(
                    if disk.is_full() {
                        Code::DiskFull
                    } else {
                        Code::DiskLow
                    },
                    failure_if(disk.is_full()),
                    Some(node),
                    message,
                    "free space on that disk, or enlarge it",
                );
            }
        }
    }
    check.finish(match least {
        Some(free) => format!("each has at least {free} MiB free{}", facts.coverage()),
        None => "no file system reports its size".to_owned(),
    })
}

pub(super) fn logs(facts: &Facts) -> Check {
    let mut check = Check::new("logs");
    for (node, checkup) in facts.checkups() {
        for error in &checkup.log_errors {
            let remedy =
                "check the file's directory, permissions and free space; lines are being lost";
            check.add(
                Code::LogFailing,
                Outcome::Failure,
                Some(node),
                error.clone(),
                remedy,
            );
        }
    }
    for (node, symptoms) in facts.symptoms() {
        let (lines, spans) = (symptoms.lost_log_lines, symptoms.lost_spans);
        if lines > 0 && node.checkup.iter().all(|it| it.log_errors.is_empty()) {
            let message = format!("log lines that it dropped in the last minute: {lines}");
            check.warn(
                Code::LogLinesDropped,
                node,
                message,
                "write its logs to a faster reader or disk",
            );
        }
        if spans > 0 {
            let message = format!("spans that it lost in the last minute: {spans}");
            check
                .warn(
                    Code::SpansDropped,
                    node,
                    message,
                    "check the tracing collector, and its address",
                )
                .related
                .push("Defaults/default".to_owned());
        }
    }
    check.finish(format!("no log file has a write error{}", facts.coverage()))
}

pub(super) fn backups(facts: &Facts) -> Check {
    let mut check = Check::new("backups");
    let scheduled = || {
        facts
            .checkups()
            .filter_map(|(node, it)| Some((node, it.backup.as_ref()?)))
    };
    for (node, backup) in scheduled() {
        let mut add = |code, outcome, message, remedy: &str| {
            _ = check.add(code, outcome, Some(node), message, remedy)
        };
        let due = backup
            .interval_secs
            .saturating_mul(2)
            .saturating_add(BACKUP_MARGIN_SECS);
        let last = match backup.age_secs {
            Some(seconds) => format!("its last snapshot is {} old", duration(seconds)),
            None => "it has no snapshot yet".to_owned(),
        };
        let remedy = "check its --snapshot-dir and its log";
        if let Some(error) = &backup.error {
            add(
                Code::BackupFailing,
                Outcome::Failure,
                format!("{last}, and saving one failed: {error}"),
                remedy,
            );
        } else if backup.age_secs.is_none_or(|age| age > due) {
            let message = format!(
                "{last}; one is due every {}",
                duration(backup.interval_secs)
            );
            add(
                Code::BackupFailing,
                failure_if(backup.age_secs.is_some()),
                message,
                remedy,
            );
        }
        if let Some(reason) = &backup.unrestorable {
            let parts = backup.unrestorable_parts.clone();
            let parts = parts.unwrap_or_else(|| split_remedy(reason));
            add(
                Code::BackupUnrestorable,
                failure_if(backup.has_recovery_key),
                parts.cause.clone(),
                parts.remedy_or(remedy),
            );
        }
    }
    if scheduled().next().is_none() {
        let message = format!("no server reports scheduled snapshots{}", facts.coverage());
        let advice = "start a server with --snapshot-dir, unless you save snapshots yourself; a \
                      new or restored server does not get that setting from the mesh";
        check.advise(Outcome::Ok, None, message, advice);
        return check;
    }
    let newest = scheduled().filter_map(|(_, it)| it.age_secs).min();
    let mut check = check.finish(format!(
        "the newest snapshot is {} old, and can be restored",
        duration(newest.unwrap_or(0))
    ));
    add_unscheduled(&mut check, facts);
    check
}

/// Names the servers that lack the schedule of the others. That may be intended, so it is no problem.
fn add_unscheduled(check: &mut Check, facts: &Facts) {
    let servers = facts
        .checkups()
        .filter(|(it, _)| it.role != NodeRole::Agent);
    let unscheduled = servers.filter(|(_, it)| it.backup.is_none());
    let names = Vec::from_iter(unscheduled.map(|(node, _)| node.name.clone()));
    if !names.is_empty() {
        let message = format!("no snapshots are scheduled on {}", name_nodes(&names));
        let advice = "set --snapshot-dir there too, or backups stop when the others are replaced";
        check.advise(Outcome::Ok, None, message, advice);
    }
}

fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::NodeFacts;
    use crate::report::{Backup, Checkup};

    #[test]
    fn a_server_without_the_schedule_of_the_others_gets_a_note() {
        let node = |name: &str, role, is_scheduled: bool| NodeFacts {
            name: name.to_owned(),
            role,
            checkup: Some(Checkup {
                backup: is_scheduled.then(|| Backup {
                    age_secs: Some(5),
                    ..Backup::default()
                }),
                ..Checkup::default()
            }),
            ..NodeFacts::default()
        };
        let messages = |on_n1, on_n2| {
            let facts = Facts {
                nodes: vec![
                    node("n1", NodeRole::Voter, on_n1),
                    node("n2", NodeRole::Voter, on_n2),
                    node("a1", NodeRole::Agent, false),
                ],
                ..Facts::default()
            };
            let findings = backups(&facts).into_findings();
            assert!(findings.iter().all(|it| it.outcome == Outcome::Ok));
            Vec::from_iter(findings.into_iter().map(|it| it.message))
        };
        let newest = "the newest snapshot is 5 s old, and can be restored";
        assert_eq!(messages(true, true), [newest]);
        assert_eq!(
            messages(true, false),
            [newest, "no snapshots are scheduled on n2"]
        );
        assert_eq!(
            messages(false, false),
            ["no server reports scheduled snapshots"]
        );
    }
}
