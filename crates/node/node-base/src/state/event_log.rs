//! The recent events that this node has observed. They are kept in memory only.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use mesh_report::event::{Event, EventKind};
use parking_lot::Mutex;

/// Each kind has its own limit, so that flapping endpoints cannot displace an election.
const EVENTS_PER_KIND_MAX: usize = 200;
const MESSAGE_BYTES_MAX: usize = 400;

/// A bounded log of events. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct EventLog(Arc<Mutex<[VecDeque<Event>; EventKind::ALL.len()]>>);

impl EventLog {
    /// Records `event`. If it has no time, it is happening now.
    pub fn record(&self, mut event: Event) {
        if event.time_ms == 0 {
            event.time_ms = now_ms();
        }
        let end = event.message.floor_char_boundary(MESSAGE_BYTES_MAX);
        event.message.truncate(end);
        let mut kinds = self.0.lock();
        let events = &mut kinds[event.kind as usize];
        if events.len() == EVENTS_PER_KIND_MAX {
            events.pop_front();
        }
        events.push_back(event);
    }

    /// The events, by kind and then oldest first.
    pub fn recent(&self) -> Vec<Event> {
        self.0.lock().iter().flatten().cloned().collect()
    }
}

/// The wall clock, as events have it.
pub fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_one_kind_displaces_only_that_kind() {
        let log = EventLog::default();
        log.record(Event::new(EventKind::Election, "n1", "€".repeat(1000)));
        for index in 0..=EVENTS_PER_KIND_MAX {
            log.record(Event::new(EventKind::Endpoint, index, "is unhealthy"));
        }
        let events = log.recent();
        assert_eq!(events.len(), 1 + EVENTS_PER_KIND_MAX);
        assert_eq!((&*events[0].subject, &*events[1].subject), ("n1", "1"));
        assert_eq!(events[0].message.len(), 399);
    }
}
