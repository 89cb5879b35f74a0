//! What is known of one name, and when to ask again.
//!
//! Owns the rule which answers count. Pure: the time and the draw are arguments.

use std::time::{Duration, Instant};

use crate::resolver::{Answer, Found, Unanswered, in_order};

/// When names are asked again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Times {
    /// Not before, however short the records live.
    pub floor: Duration,
    /// At the latest, however long they live.
    pub ceiling: Duration,
    /// After a first failure; twice as long after each further one...
    pub retry: Duration,
    /// ...up to this.
    pub retry_most: Duration,
    /// So long DNS must have said that there is nothing before it is believed.
    pub empty: Duration,
}

impl Default for Times {
    fn default() -> Self {
        Self {
            // Envoy asks so often.
            floor: Duration::from_secs(5),
            ceiling: Duration::from_secs(300),
            retry: Duration::from_secs(1),
            retry_most: Duration::from_secs(30),
            empty: Duration::from_secs(30),
        }
    }
}

/// All asks are a random share of this, in percent, earlier than they need to be, so that names that were
/// asked together are not for ever.
const JITTER_PERCENT: u32 = 10;

/// What is wrong with a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Trouble {
    pub(crate) since: Instant,
    pub(crate) text: String,
    /// DNS answers, and says that there is nothing.
    is_empty: bool,
}

/// What is known of a name.
#[derive(Debug, Default)]
pub(crate) struct Known {
    /// The last good answer.
    pub(crate) found: Vec<Found>,
    /// The whole name that it is of.
    pub(crate) whole: Box<str>,
    /// DNS spoke, or did not, since the start.
    pub(crate) was_asked: bool,
    pub(crate) trouble: Option<Trouble>,
    failures: u32,
}

impl Known {
    /// What was known before a restart.
    pub(crate) fn of_before(found: Vec<Found>, whole: Box<str>) -> Self {
        Self {
            found,
            whole,
            ..Self::default()
        }
    }

    /// Takes in what came of asking. `draw` is uniform in 0..1. The time until the next ask.
    pub(crate) fn learn(
        &mut self,
        outcome: Result<Answer, Unanswered>,
        times: &Times,
        (now, draw): (Instant, f64),
    ) -> Duration {
        self.was_asked = true;
        let pause = match outcome.and_then(|answer| self.unless_failed(answer)) {
            Ok(answer) => self.answered(answer, times, now),
            Err(fault) => {
                let since = self.trouble.take().map_or(now, |trouble| trouble.since);
                self.trouble = Some(Trouble {
                    since,
                    text: fault.0,
                    is_empty: false,
                });
                let pause = times.retry * 2_u32.saturating_pow(self.failures.min(16));
                self.failures += 1;
                pause.min(times.retry_most)
            }
        };
        pause.mul_f64(1.0 - draw * f64::from(JITTER_PERCENT) / 100.0)
    }

    /// Turns an answer into a failure if DNS failed for a candidate that matters. While it fails for
    /// the name in use, a later name of the search list must not take its traffic.
    fn unless_failed(&self, answer: Answer) -> Result<Answer, Unanswered> {
        let is_in_use = |name: &str| !self.found.is_empty() && *name == *self.whole;
        let is_gone = answer.passed.iter().any(|name| is_in_use(name));
        let is_undecided = answer.found.is_empty() && !is_gone;
        let mut failed = answer.failed.iter();
        match failed.find(|(name, _)| is_undecided || is_in_use(name)) {
            Some((_, error)) => Err(error.clone()),
            None => Ok(answer),
        }
    }

    fn answered(&mut self, answer: Answer, times: &Times, now: Instant) -> Duration {
        // Where a name is gone, the search list may lead to somebody else's, by a wildcard say.
        if answer.found.is_empty() || answer.passed.contains(&self.whole) {
            let pause = self.nothing(answer.ttl, times, now);
            if answer.found.is_empty() || !self.found.is_empty() {
                return pause;
            }
        }
        self.trouble = None;
        self.failures = 0;
        let ttl = answer.ttl.unwrap_or_default();
        self.take(answer);
        ttl.clamp(times.floor, times.ceiling)
    }

    /// The last good answer stands until it is sure that there is nothing any more.
    fn nothing(&mut self, ttl: Option<Duration>, times: &Times, now: Instant) -> Duration {
        self.failures = 0;
        let said = self.trouble.take().filter(|trouble| trouble.is_empty);
        let since = said.map_or(now, |trouble| trouble.since);
        self.trouble = Some(Trouble {
            since,
            text: "DNS says that there is none".to_owned(),
            is_empty: true,
        });
        let said_for = now.saturating_duration_since(since);
        let pause = ttl.unwrap_or_default().clamp(times.floor, times.ceiling);
        if self.found.is_empty() {
            return pause;
        }
        if said_for >= times.empty {
            self.found.clear();
            return pause;
        }
        pause.min(times.empty - said_for)
    }

    /// What DNS failed to say stays as it was.
    fn take(&mut self, answer: Answer) {
        let Answer {
            found,
            silent,
            whole,
            ..
        } = answer;
        let is_same = self.whole == whole;
        self.whole = whole;
        let before = std::mem::take(&mut self.found).into_iter();
        let unsaid = before.filter(|one| {
            let is_v6 = one.address.is_ipv6();
            is_same && silent.contains(&(one.target.clone(), is_v6))
        });
        self.found = if silent.is_empty() {
            found
        } else {
            in_order(found.into_iter().chain(unsaid))
        };
    }
}

#[cfg(test)]
mod tests;
