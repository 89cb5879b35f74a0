//! Writes the messages of one instance to the node's log.

use std::time::{Duration, Instant};

use tracing::Level;
use tracing::level_filters::LevelFilter;

use crate::plugin::Names;

/// A longer message is truncated.
pub(crate) const MESSAGE_BYTES_MAX: usize = 4096;
const MESSAGES_PER_SECOND_MAX: u32 = 1000;

/// The levels of the ABI, by their number. The last is `CRITICAL`.
pub(crate) const LEVELS: [Level; 6] = [
    Level::TRACE,
    Level::DEBUG,
    Level::INFO,
    Level::WARN,
    Level::ERROR,
    Level::ERROR,
];

#[derive(Debug, Default)]
pub(crate) struct Log {
    second_started: Option<Instant>,
    /// The messages in this second, including those that were dropped.
    messages: u32,
    /// The last warning or error, which often explains why a plugin does not start.
    pub(crate) last_problem: Option<String>,
}

impl Log {
    /// Without `names`, the message is only remembered.
    pub(crate) fn write(&mut self, names: Option<&Names>, level: Level, message: &[u8]) {
        let is_problem = level <= Level::WARN;
        if !(is_problem || level <= LevelFilter::current()) || !self.admit(names) {
            return;
        }
        let text = escape(&message[..message.len().min(MESSAGE_BYTES_MAX)]);
        if let Some(Names { plugin, filter, .. }) = names {
            match level {
                Level::TRACE => tracing::trace!(%plugin, %filter, "{text}"),
                Level::DEBUG => tracing::debug!(%plugin, %filter, "{text}"),
                Level::INFO => tracing::info!(%plugin, %filter, "{text}"),
                Level::WARN => tracing::warn!(%plugin, %filter, "{text}"),
                _ => tracing::error!(%plugin, %filter, "{text}"),
            }
        }
        if is_problem {
            self.last_problem = Some(text);
        }
    }

    fn admit(&mut self, names: Option<&Names>) -> bool {
        let now = Instant::now();
        if (self.second_started).is_none_or(|started| now - started >= Duration::from_secs(1)) {
            (self.second_started, self.messages) = (Some(now), 0);
        }
        self.messages = self.messages.saturating_add(1);
        if self.messages == MESSAGES_PER_SECOND_MAX + 1
            && let Some(Names { plugin, filter, .. }) = names
        {
            tracing::warn!(%plugin, %filter, "the plugin logs too fast; dropping messages");
        }
        self.messages <= MESSAGES_PER_SECOND_MAX
    }
}

/// The number of the most verbose level that reaches the log.
pub(crate) fn enabled_level() -> u32 {
    let position = (LEVELS.iter()).position(|level| *level <= LevelFilter::current());
    position.unwrap_or(LEVELS.len() - 1) as u32
}

fn escape(message: &[u8]) -> String {
    let mut text = String::with_capacity(message.len());
    for character in String::from_utf8_lossy(message.trim_ascii_end()).chars() {
        match character.is_control() {
            true => text.extend(character.escape_default()),
            false => text.push(character),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_escaped_and_truncated() {
        let mut log = Log::default();
        log.write(None, Level::ERROR, b"a\nb \x1b[31m \xff\n");
        assert_eq!(
            log.last_problem.as_deref(),
            Some("a\\nb \\u{1b}[31m \u{fffd}")
        );
        log.write(None, Level::ERROR, &[b'x'; 2 * MESSAGE_BYTES_MAX]);
        assert_eq!(log.last_problem.unwrap().len(), MESSAGE_BYTES_MAX);
    }

    #[test]
    fn messages_beyond_the_rate_are_dropped() {
        let mut log = Log {
            second_started: Some(Instant::now() + Duration::from_secs(3600)),
            ..Log::default()
        };
        let admitted = (0..2 * MESSAGES_PER_SECOND_MAX).filter(|_| log.admit(None));
        assert_eq!(admitted.count(), MESSAGES_PER_SECOND_MAX as usize);
    }
}
