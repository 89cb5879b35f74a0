//! The `crash-points` command: a power loss at every point of one run.
//!
//! [`record`] traces one node's disk while clients write to it, through snapshots, log purges,
//! compactions and restarts. For each traced event, [`recover`] then opens the store on what a
//! power loss at that point may leave.

mod record;
mod recover;

use std::path::Path;
use std::time::Instant;

use rand::rngs::SmallRng;
use rand::seq::index;
use rand::{RngExt, SeedableRng};

use crate::console::{print_line, print_progress};
use crate::disk::{Disk, Event, Loss};
use crate::sweep::SweepOptions;
use record::Recording;

/// Number of points that are also tested with a real process, which takes a second each.
const PROCESSES: usize = 5;
/// Number of syncs that the sensitivity check omits.
const UNSYNCED: usize = 20;
/// Maximum number of failures printed.
const REPORTED_MAX: usize = 20;

/// The options of `crash-points`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) sweep: SweepOptions,

    /// Number of writes to record
    #[arg(long, default_value_t = 2_000, value_name = "N")]
    writes: u64,
}

/// Runs the sweep and returns whether every point passed.
pub(crate) async fn run(options: &Options, dir: &Path) -> anyhow::Result<bool> {
    let recording = record::record(
        &options.sweep.program,
        options.sweep.seed,
        options.writes,
        dir,
    );
    let (mut cluster, recording) = recording.await?;
    let Recording { events, .. } = &recording;
    let mut rng = SmallRng::seed_from_u64(options.sweep.seed);
    let count = options
        .sweep
        .points
        .unwrap_or(events.len())
        .min(events.len());
    let mut points = index::sample(&mut rng, events.len(), count).into_vec();
    points.sort_unstable();
    print_line(&format!(
        "{} writes were acknowledged; testing {count} of {} points",
        recording.changes.len(),
        events.len()
    ));

    check_sensitivity(&recording, dir).await?;

    let start_time = Instant::now();
    let (mut tried, mut opened, mut errors) = (0, 0, Vec::new());
    let mut disk = Disk::default();
    let mut next = points.iter().peekable();
    for (point, event) in events.iter().enumerate() {
        disk.apply(event.clone());
        if next.next_if(|next| **next == point).is_none() {
            continue;
        }
        for loss in losses(event, rng.random()) {
            let path = dir.join(format!("point-{point}-{loss:?}"));
            opened += 1;
            if let Err(error) = recover::open(&path, &disk, loss, &recording).await {
                errors.push(format!("{}: {error:#}", path.display()));
            }
        }
        if tried % count.div_ceil(PROCESSES) == 0 {
            let mut left = disk.clone();
            left.lose_power(Loss::Some(rng.random()));
            let started = recover::start(&mut cluster, left, &recording, disk.seen).await;
            if let Err(error) = started {
                errors.push(format!("a node started at point {point}: {error:#}"));
            }
        }
        tried += 1;
        print_progress(tried, count, errors.len());
    }
    for error in errors.iter().take(REPORTED_MAX) {
        print_line(error);
    }
    print_line(&format!("tested: {}", cluster.builds));
    let verdict = if errors.is_empty() { "kept" } else { "BROKEN" };
    print_line(&format!(
        "{opened} power losses in {:?}, {} violated a guarantee: {verdict}",
        start_time.elapsed(),
        errors.len()
    ));
    Ok(errors.is_empty())
}

/// Checks that the sweep detects a store whose last syncs did nothing. Otherwise it would prove
/// nothing.
async fn check_sensitivity(recording: &Recording, dir: &Path) -> anyhow::Result<()> {
    let is_sync = |event: &&Event| matches!(event, Event::Synced { .. });
    let syncs = recording.events.iter().filter(is_sync).count();
    let (mut disk, mut synced) = (Disk::default(), 0);
    for event in &recording.events {
        synced += usize::from(is_sync(&event));
        if !is_sync(&event) || synced + UNSYNCED < syncs {
            disk.apply(event.clone());
        } else {
            disk.seen += 1;
        }
    }
    let path = dir.join("without-syncs");
    match recover::open(&path, &disk, Loss::All, recording).await {
        Ok(()) => anyhow::bail!("the sweep would not detect a store that does not sync"),
        Err(error) => print_line(&format!("Without the last {UNSYNCED} syncs: {error:#}")),
    }
    Ok(std::fs::remove_dir_all(path)?)
}

/// The kinds of loss to test after this event.
fn losses(event: &Event, seed: u64) -> Vec<Loss> {
    match event {
        // Only a sync changes what is durable.
        Event::Synced { .. } | Event::SyncedDir { .. } => vec![Loss::All, Loss::Some(seed)],
        _ => vec![Loss::Some(seed), Loss::None],
    }
}
