//! The stratified sample: a tree of ever finer classes of successful traffic.
//!
//! A request is counted in the finest class that it belongs to. It gets a class of its own if there
//! is capacity, and the last capacity is reserved for coarse differences. So a flood of distinct
//! paths or clients ends up in one class, and displaces nothing. Failures are only counted.

use std::sync::Arc;

use mesh_report::report::SAMPLE_WINDOW;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::key::{Key, LEVELS_MAX};
use super::shape::Shape;
use super::stratum::{Group, Hold, MINUTES, SHAPES_MAX, Stratum, WINDOW_SECS, Window};
use crate::by_address::ByAddress;

/// By the level at which a request is new: it gets its own class while the table has fewer shapes
/// than this. The first entry limits the table. The last one applies to new clients, and to further
/// examples of a class.
const CAPACITY: [usize; LEVELS_MAX] = [4096, 2560, 2048, 1792, 1536, 1280, 1024];

/// How many subclasses a class gets at first sight. Further ones must occur twice, which a
/// scanner's paths do not.
const CHILDREN_AT_FIRST_SIGHT: u16 = 64;
const CHILDREN_MAX: u16 = 512;

/// How many clients of one path have a class of their own.
const CLIENTS_MAX: u16 = 8;

/// How many classes are remembered as seen once.
const SIGHTINGS: usize = 1 << 15;

/// One further example is captured per this many requests, after a burst of [`BURST_MAX`].
const CAPTURE_COST: u64 = 200;
const BURST_MAX: u64 = 256;

/// A class in use gets a new example at least this often.
const REFRESH_SECS: u32 = WINDOW_SECS / 3;

/// A copy of the sample.
#[derive(Debug, Default)]
pub(crate) struct Sample {
    pub(crate) groups: Vec<Group>,
    pub(crate) failed: u64,
    /// The successes for which there was no capacity.
    pub(crate) overflowed: u64,
    pub(crate) span_secs: u64,
}

#[derive(Debug)]
pub(super) struct Table {
    /// By a level of [`Key`], whose seed keeps clients from choosing it.
    classes: ByAddress<Class>,
    shapes: usize,
    sightings: Vec<u16>,
    credit: u64,
    failed: Window,
    overflowed: Window,
    rng: SmallRng,
    started: u32,
    now: u32,
}

#[derive(Debug, Default)]
struct Class {
    parent: Option<usize>,
    children: u16,
    is_one_client: bool,
    /// The traffic that belongs to none of the children.
    stratum: Option<Box<Stratum>>,
}

impl Table {
    pub(super) fn new(now: u32, seed: u64) -> Self {
        Self {
            classes: ByAddress::default(),
            shapes: 0,
            sightings: Vec::new(),
            credit: BURST_MAX * CAPTURE_COST,
            failed: Window::default(),
            overflowed: Window::default(),
            rng: SmallRng::seed_from_u64(seed),
            started: now,
            now,
        }
    }

    #[inline]
    pub(super) fn record_success(
        &mut self,
        key: &Key,
        capture: impl FnOnce() -> Shape,
    ) -> Option<Hold> {
        let class = match self.classes.get_mut(&(*key.levels().last()? as usize)) {
            Some(class) => class,
            None => {
                let id = self.place(key.levels())?;
                self.classes.get_mut(&id)?
            }
        };
        let stratum = class.stratum.get_or_insert_default();
        let hold = stratum.count_success(self.now);
        self.credit += 1;

        let newest = stratum.shapes.last();
        let is_due = newest.is_none_or(|(time, _)| self.now - time >= REFRESH_SECS);
        // Reservoir sampling: the n-th request is kept with a probability of `SHAPES_MAX / n`.
        let draw = u128::from(self.rng.random::<u64>()) * u128::from(stratum.successes.total);
        let draw = (draw >> 64) as usize;
        if is_due || (draw < SHAPES_MAX && self.credit >= CAPTURE_COST) {
            self.credit = self.credit.saturating_sub(CAPTURE_COST);
            let kept = stratum.shapes.len();
            if kept == 0 {
                stratum.first_success = self.now;
            }
            if kept == 0 || (kept < SHAPES_MAX && self.shapes < CAPACITY[LEVELS_MAX - 1]) {
                self.shapes += 1;
            } else {
                stratum.shapes.remove(draw % kept);
            }
            stratum.shapes.push((self.now, Arc::new(capture())));
        }
        Some(hold)
    }

    /// Finds or adds the class of a request whose finest one does not exist.
    #[inline(never)]
    fn place(&mut self, levels: &[u64]) -> Option<usize> {
        let last = levels.len() - 1;
        let (mut depth, mut parent) = (last, None);
        while depth > 0 {
            parent = self.classes.get(&(levels[depth - 1] as usize));
            if parent.is_some() {
                break;
            }
            depth -= 1;
        }
        let has_stratum = parent.is_some_and(|it| it.stratum.is_some());
        let is_admitted = match parent.map_or(0, |it| it.children) {
            clients if depth == last => {
                clients < CLIENTS_MAX && self.shapes < CAPACITY[LEVELS_MAX - 1]
            }
            _ if self.shapes >= CAPACITY[depth] => false,
            ..CHILDREN_AT_FIRST_SIGHT => true,
            children => children < CHILDREN_MAX && self.was_seen(levels[depth]),
        };
        if is_admitted {
            self.add(levels, depth);
            Some(levels[last] as usize)
        } else if has_stratum || (depth > 0 && self.shapes < CAPACITY[1]) {
            Some(levels[depth - 1] as usize)
        } else {
            self.overflowed.total += 1;
            None
        }
    }

    #[cold]
    fn add(&mut self, levels: &[u64], from: usize) {
        for depth in from..levels.len() {
            let parent = depth.checked_sub(1).map(|above| levels[above] as usize);
            if let Some(parent) = parent.and_then(|id| self.classes.get_mut(&id)) {
                parent.children += 1;
            }
            let class = self.classes.entry(levels[depth] as usize).or_default();
            (class.parent, class.is_one_client) = (parent, depth + 1 == levels.len());
        }
    }

    fn was_seen(&mut self, class: u64) -> bool {
        if self.sightings.is_empty() {
            self.sightings = vec![0; SIGHTINGS];
        }
        let tag = (class >> 48) as u16;
        std::mem::replace(&mut self.sightings[class as usize % SIGHTINGS], tag) == tag
    }

    pub(super) fn count_failure(&mut self) {
        self.failed.total += 1;
    }

    pub(super) fn record_error(&mut self, key: &Key) {
        self.count_failure();
        let mut ids = key.levels().iter().rev().map(|level| *level as usize);
        let finest = ids.find(|id| self.classes.contains_key(id));
        if let Some(stratum) = finest.and_then(|id| self.classes.get_mut(&id)?.stratum.as_mut()) {
            stratum.count_error(self.now);
        }
    }

    /// Errors under one config, such as a change that was reverted, show nothing about the next.
    pub(super) fn forget_errors(&mut self) {
        let strata = self.classes.values_mut().flat_map(|it| &mut it.stratum);
        strata.for_each(|stratum| stratum.forget_errors());
    }

    pub(super) fn advance(&mut self, now: u32) {
        let minutes = (now / 60 - self.now / 60).min(MINUTES as u32);
        let earned = u64::from(now - self.now) * CAPTURE_COST;
        self.credit = (self.credit + earned).min(BURST_MAX * CAPTURE_COST);
        self.now = now;
        (0..minutes).for_each(|_| self.end_minute());
    }

    fn end_minute(&mut self) {
        self.failed.end_minute();
        self.overflowed.end_minute();
        self.shapes = 0;
        let mut emptied = Vec::new();
        for (id, class) in &mut self.classes {
            class.stratum.take_if(|stratum| !stratum.expire(self.now));
            match &mut class.stratum {
                Some(stratum) => {
                    stratum.successes.end_minute();
                    self.shapes += stratum.shapes.len();
                }
                None if class.children == 0 => emptied.push(*id),
                None => {}
            }
        }
        while let Some(id) = emptied.pop() {
            if let Some(id) = self.classes.remove(&id).and_then(|class| class.parent)
                && let Some(parent) = self.classes.get_mut(&id)
            {
                parent.children = parent.children.saturating_sub(1);
                if parent.children == 0 && parent.stratum.is_none() {
                    emptied.push(id);
                }
            }
        }
    }

    pub(super) fn read(&self) -> Sample {
        let group = |(id, class): (&usize, &Class)| {
            Some(
                class
                    .stratum
                    .as_ref()?
                    .read(*id as u64, self.now, class.is_one_client),
            )
        };
        Sample {
            groups: self.classes.iter().filter_map(group).collect(),
            failed: self.failed.total,
            overflowed: self.overflowed.total,
            span_secs: SAMPLE_WINDOW
                .as_secs()
                .min((self.now - self.started).into()),
        }
    }
}

#[cfg(test)]
mod tests;
