//! Decides whether a command is stopped because other machines can reach it past its Service's policy.

use super::session::Event;

/// How often in a row a command is started again after it was stopped, to try its fall-backs.
const RETRIES_MAX: u32 = 2;

/// What `skein run` knows about the addresses on which its command listens.
#[derive(Default)]
pub(super) struct Exposure {
    /// The user allows an open port, or the command has already served with one. A later policy,
    /// or a restart after it, must not take a running instance down.
    is_tolerated: bool,
    /// Whether this start of the command has been registered.
    was_registered: bool,
    /// It has since lost a session, so a node may now report a port that has long been open.
    is_established: bool,
    /// The reason to stop this start of the command.
    refusal: Option<String>,
    /// How often the command may still be started again. A first start has nothing to return to.
    retries: u32,
}

impl Exposure {
    pub(super) fn new(is_allowed: bool) -> Self {
        Self {
            is_tolerated: is_allowed,
            ..Self::default()
        }
    }

    /// Forgets the previous start of the command.
    pub(super) fn restart(&mut self) {
        let retries = match self.refusal {
            Some(_) => self.retries.saturating_sub(1),
            None => RETRIES_MAX,
        };
        *self = Self {
            retries,
            ..Self::new(self.is_tolerated)
        };
    }

    /// Whether an earlier release or earlier Settings may be tried in place of the stopped command.
    pub(super) fn may_fall_back(&self) -> bool {
        self.retries > 0
    }

    pub(super) fn refusal(&self) -> Option<&str> {
        self.refusal.as_deref()
    }

    /// Returns the reason if the command must be stopped now.
    pub(super) fn observe(&mut self, event: &Event, service: &str) -> Option<String> {
        match event {
            Event::Ready { .. } => self.was_registered = true,
            Event::Failed(_) => self.is_established = self.was_registered,
            Event::Exposed { .. } if self.is_tolerated || self.refusal.is_some() => {}
            Event::Exposed {
                address,
                is_restricted: true,
            } if !self.is_established => {
                self.refusal = Some(format!(
                    "the command listens on {address}, where other machines can bypass the \
                     policy of {service}; make it listen on 127.0.0.1, or pass --isolate, \
                     or --allow-exposed if a firewall protects the port"
                ));
                return self.refusal.clone();
            }
            Event::Exposed { .. } => self.is_tolerated = true,
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    /// Whether the last event stops the command. The letters are `r`egistered, `l`ost, `s`tarted
    /// again, `o`pen, and open under a `p`olicy.
    fn stops(is_allowed: bool, events: &str) -> bool {
        let (mut exposure, mut is_stopped) = (Exposure::new(is_allowed), false);
        for letter in events.chars() {
            let event = match letter {
                's' => {
                    exposure.restart();
                    continue;
                }
                'r' => Event::Ready { is_pending: false },
                'l' => Event::Failed(io::Error::other("lost").into()),
                _ => Event::Exposed {
                    address: ([0, 0, 0, 0], 80).into(),
                    is_restricted: letter == 'p',
                },
            };
            is_stopped = exposure.observe(&event, "api").is_some();
        }
        is_stopped
    }

    #[test]
    fn only_a_restarted_command_falls_back_and_not_forever() {
        let mut exposure = Exposure::new(false);
        let attempts = [(); 4].map(|()| {
            let may_fall_back = exposure.may_fall_back();
            exposure.restart();
            exposure.refusal = Some(String::new());
            may_fall_back
        });
        assert_eq!(attempts, [false, true, true, false]);
    }

    #[test]
    fn only_a_port_that_opens_under_a_policy_stops_the_command() {
        for events in ["p", "lp", "rp", "rsp", "rlsp", "psp"] {
            assert!(stops(false, events) && !stops(true, events), "{events}");
        }
        for events in ["o", "orp", "orsp", "rlp", "rlpsp", "pp"] {
            assert!(!stops(false, events), "{events}");
        }
    }
}
