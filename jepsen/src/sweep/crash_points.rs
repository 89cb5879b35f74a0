//! Power losses at every point of a node's life.
//!
//! One node is written to while its disk is watched: through snapshots, purges of the log, compactions
//! and a restart. Then, for each change that it made on its disk, the store is opened on what a power loss
//! just there may leave. Owns the order of this, and what it says. The run is [`recorded`], the openings
//! are [`reopened`].

mod record;
mod recover;

use std::path::Path;
use std::time::Instant;

use rand::rngs::SmallRng;
use rand::seq::index;
use rand::{RngExt, SeedableRng};

use crate::SweepOptions;
use crate::disk::{Disk, Event, Loss};
use crate::report::{print_line, print_progress};
use record::Recording;

/// So many of the points are tried with a process, too, which takes a second each.
const PROCESSES: usize = 5;
/// So many syncs are left out to see whether that shows.
const UNSYNCED: usize = 20;
/// Faults that are told.
const REPORTED_MAX: usize = 20;

/// What can be chosen.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) sweep: SweepOptions,

    /// How many writes are recorded
    #[arg(long, default_value_t = 2_000, value_name = "N")]
    writes: u64,
}

/// Tries them; whether all promises were kept.
pub(crate) async fn run(options: &Options, dir: &Path) -> anyhow::Result<bool> {
    let recording = record::record(
        &options.sweep.program,
        options.sweep.seed,
        options.writes,
        dir,
    );
    let (mut mesh, recorded) = recording.await?;
    let Recording { events, .. } = &recorded;
    let mut rng = SmallRng::seed_from_u64(options.sweep.seed);
    let count = options
        .sweep
        .points
        .unwrap_or(events.len())
        .min(events.len());
    let mut points = index::sample(&mut rng, events.len(), count).into_vec();
    points.sort_unstable();
    print_line(&format!(
        "{} writes were acknowledged; {count} of {} points are tried",
        recorded.changes.len(),
        events.len()
    ));

    check_sensitivity(&recorded, dir).await?;

    let begun = Instant::now();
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
            if let Err(error) = recover::open(&path, &disk, loss, &recorded).await {
                errors.push(format!("{}: {error:#}", path.display()));
            }
        }
        if tried % count.div_ceil(PROCESSES) == 0 {
            let mut left = disk.clone();
            left.lose_power(Loss::Some(rng.random()));
            let started = recover::start(&mut mesh, left, &recorded, disk.seen).await;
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
    print_line(&format!("tested: {}", mesh.builds));
    let verdict = if errors.is_empty() { "kept" } else { "BROKEN" };
    print_line(&format!(
        "{opened} power losses in {:?}, {} broke a promise: {verdict}",
        begun.elapsed(),
        errors.len()
    ));
    Ok(errors.is_empty())
}

/// Nothing that follows would prove anything if a store were not found out whose last syncs did nothing.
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
        Ok(()) => anyhow::bail!("a store that does not sync would not be found out"),
        Err(error) => print_line(&format!("Without the last {UNSYNCED} syncs: {error:#}")),
    }
    Ok(std::fs::remove_dir_all(path)?)
}

/// What may have become of this event.
fn losses(event: &Event, seed: u64) -> Vec<Loss> {
    match event {
        // Only a sync changes what is there for sure.
        Event::Synced { .. } | Event::SyncedDir { .. } => vec![Loss::All, Loss::Some(seed)],
        _ => vec![Loss::Some(seed), Loss::None],
    }
}
