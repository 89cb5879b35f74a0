//! Distinguishes a release that hangs from one whose requests take long on purpose.
//!
//! No fixed time can do that, so the previous release sets the limits: how long it kept a request
//! waiting, and how many it kept waiting at once.

use super::{EXTENSION_MAX_MS, LONG_EXTENSION_MS, Reading};

/// A baseline has one or two such periods with requests.
const PERIOD_MS: u64 = 300_000;
/// The least time for which a release may leave requests without a response.
const PATIENCE_MIN_MS: u64 = 10_000;
/// A request that has waited less is merely in flight.
const STALL_MS: u64 = 1000;
/// Fewer requests may all be of a slow kind that the previous release never got.
const SEVERAL: u64 = 3;

/// How long the requests to one start of an instance have waited.
#[derive(Debug, Clone, Default)]
pub(super) struct Waits {
    last: Reading,
    now_ms: u64,
    silence: Option<Silence>,
    /// How long the first response took, since a server may listen before it has loaded its code.
    startup_ms: u64,
    period: Period,
    period_start_ms: u64,
    previous_period: Period,
}

/// Requests have waited, and none has got a response since.
#[derive(Debug, Clone, Copy)]
struct Silence {
    since_ms: u64,
    /// [`Reading::abandoned`] before it.
    abandoned: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct Period {
    ended: u64,
    slow: u64,
    abandoned: u64,
    most_waiting: u64,
    longest_wait_ms: u64,
}

/// Whether a release hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hang {
    No,
    Possible,
    Yes,
}

impl Waits {
    pub(super) fn record(&mut self, reading: Reading, now_ms: u64) {
        let last = std::mem::replace(&mut self.last, reading);
        self.now_ms = now_ms;
        if reading.responses > last.responses || reading.begun > last.begun {
            if !last.has_responded() {
                self.startup_ms = self.silence_ms();
            }
            self.silence = None;
        } else if reading.waiting > 0 || reading.abandoned > last.abandoned {
            self.silence.get_or_insert(Silence {
                since_ms: now_ms,
                abandoned: last.abandoned,
            });
        } else if self.unanswered() == 0 {
            // The requests that waited have resumed their uploads.
            self.silence = None;
        }
        let abandoned = reading.abandoned.saturating_sub(last.abandoned);
        self.period = self.period.merge(Period {
            ended: reading.responses.saturating_sub(last.responses) + abandoned,
            slow: reading.slow.saturating_sub(last.slow),
            abandoned,
            most_waiting: reading.waiting,
            longest_wait_ms: reading.longest_wait_ms,
        });
        if self.period.ended > 0 && now_ms >= self.period_start_ms + PERIOD_MS {
            self.previous_period = std::mem::take(&mut self.period);
            self.period_start_ms = now_ms;
        }
    }

    /// `is_shared` is whether the other instances leave their calls without a response too.
    pub(super) fn judge(&self, before: &Self, is_shared: bool) -> Hang {
        let hang = self.judge_silence(before).max(self.judge_backlog(before));
        if is_shared && self.waited_ms() < LONG_EXTENSION_MS {
            hang.min(Hang::Possible)
        } else {
            hang
        }
    }

    /// Whether it has kept no request waiting for long, so that no client had a reason to give up.
    pub(super) fn is_prompt(&self) -> bool {
        self.patience_ms() == PATIENCE_MIN_MS
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.silence_ms() >= STALL_MS
    }

    pub(super) fn describe(&self, before: &Self) -> String {
        let (count, seconds) = (self.unanswered(), self.waited_ms() / 1000);
        let calls = if count == 1 { "call" } else { "calls" };
        let baseline = before.baseline();
        let against = if baseline.ended > 0 {
            let longest = baseline.longest_wait_ms / 1000 + 1;
            format!(", against waits of about {longest} s at most before")
        } else {
            String::new()
        };
        format!("{count} {calls} got no response in {seconds} s{against}")
    }

    /// The release responds to nothing.
    fn judge_silence(&self, before: &Self) -> Hang {
        let (baseline, count) = (before.baseline(), self.unanswered());
        let has_stopped = count >= SEVERAL
            && self.is_stalled()
            && self.last.longest_wait_ms > baseline.longest_wait_ms;
        let is_silent = self.silence.is_some() && (!self.last.has_responded() || has_stopped);
        // Some long polls end only when their client gives up.
        let is_usual =
            before.patience_ms() >= EXTENSION_MAX_MS || 2 * baseline.abandoned > baseline.ended;
        let limit_ms = if count >= SEVERAL && baseline.ended > 0 {
            before.patience_ms()
        } else {
            before.patience_ms().max(LONG_EXTENSION_MS)
        };
        if !is_silent || is_usual {
            Hang::No
        } else if self.silence_ms() < limit_ms {
            Hang::Possible
        } else if count > 1 || self.stalled() > 0 {
            Hang::Yes
        } else {
            Hang::No
        }
    }

    /// Requests pile up, although the previous release responded to most of them at once.
    fn judge_backlog(&self, before: &Self) -> Hang {
        let (baseline, last) = (before.baseline(), self.last);
        // All clients that the previous release kept waiting may return together, with others.
        let mut excess = self.stalled().saturating_sub(2 * baseline.most_waiting);
        if 10 * baseline.abandoned < baseline.ended {
            excess += self.abandoned_in_silence();
        }
        let calls = last.responses + last.abandoned + last.waiting;
        if excess < SEVERAL.max(calls / 10) || 2 * baseline.slow >= baseline.ended {
            Hang::No
        } else if last.longest_wait_ms >= before.patience_ms()
            || self.silence_ms() >= patience_ms(before.startup_ms)
        {
            Hang::Yes
        } else {
            Hang::Possible
        }
    }

    fn baseline(&self) -> Period {
        self.period.merge(self.previous_period)
    }

    /// How long the next release may keep a request waiting.
    fn patience_ms(&self) -> u64 {
        patience_ms(self.baseline().longest_wait_ms.max(self.startup_ms))
    }

    fn silence_ms(&self) -> u64 {
        self.silence.map_or(0, |it| self.now_ms - it.since_ms)
    }

    fn waited_ms(&self) -> u64 {
        self.silence_ms().max(self.last.longest_wait_ms)
    }

    /// The requests that wait, unless all of them have just arrived.
    fn stalled(&self) -> u64 {
        self.last.waiting * u64::from(self.last.longest_wait_ms >= STALL_MS)
    }

    fn abandoned_in_silence(&self) -> u64 {
        let count = |it: Silence| self.last.abandoned.saturating_sub(it.abandoned);
        self.silence.map_or(0, count)
    }

    fn unanswered(&self) -> u64 {
        self.stalled() + self.abandoned_in_silence()
    }
}

impl Reading {
    fn has_responded(&self) -> bool {
        self.responses > 0 || self.begun > 0
    }
}

impl Period {
    fn merge(self, other: Self) -> Self {
        Self {
            ended: self.ended + other.ended,
            slow: self.slow + other.slow,
            abandoned: self.abandoned + other.abandoned,
            most_waiting: self.most_waiting.max(other.most_waiting),
            longest_wait_ms: self.longest_wait_ms.max(other.longest_wait_ms),
        }
    }
}

fn patience_ms(longest_wait_ms: u64) -> u64 {
    PATIENCE_MIN_MS.max(longest_wait_ms * 3 / 2 + 5000)
}
