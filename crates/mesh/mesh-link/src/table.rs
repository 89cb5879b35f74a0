//! The servers in the order of fail-over, and the state of the connection to each.

use model::HostPort;
use rpc::Session;
use tokio::time::Instant;

use crate::dial::DialError;

#[derive(Debug, Default)]
pub(crate) struct Table {
    pub(crate) servers: Vec<Server>,
    pub(crate) dials: u64,
}

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) address: HostPort,
    /// The address is from `--server`, and not in the trust document.
    pub(crate) is_fallback: bool,
    pub(crate) state: State,
    /// The dial that `state` belongs to. An older connection may still be draining.
    dial: Option<u64>,
    /// The number of dials that have finished, and the error of the last.
    pub(crate) outcomes: u64,
    pub(crate) error: Option<DialError>,
    /// When a call last failed on it.
    pub(crate) demoted_at: Option<Instant>,
}

#[derive(Debug)]
pub(crate) enum State {
    Idle,
    /// A dial waits for the budget.
    Queued,
    Dialing,
    Open(Session),
}

impl Server {
    pub(crate) fn session(&self) -> Option<&Session> {
        match &self.state {
            State::Open(session) if session.is_usable() => Some(session),
            _ => None,
        }
    }

    pub(crate) fn is_queued(&self) -> bool {
        matches!(self.state, State::Queued)
    }
}

impl Table {
    /// A new server gets a random position, which spreads the nodes over the servers.
    pub(crate) fn set_addresses(&mut self, listed: &[HostPort], fallbacks: &[HostPort]) {
        self.servers.retain_mut(|it| {
            it.is_fallback = !listed.contains(&it.address);
            !it.is_fallback || fallbacks.contains(&it.address)
        });
        for address in listed.iter().chain(fallbacks) {
            if self.get(address).is_none() {
                let server = Server {
                    address: address.clone(),
                    is_fallback: !listed.contains(address),
                    state: State::Idle,
                    dial: None,
                    outcomes: 0,
                    error: None,
                    demoted_at: None,
                };
                let position = rand::random_range(0..=self.servers.len());
                self.servers.insert(position, server);
            }
        }
    }

    pub(crate) fn get(&self, address: &HostPort) -> Option<&Server> {
        self.servers.iter().find(|it| it.address == *address)
    }

    /// Queues a dial unless there is one, or a connection. Returns whether it did.
    pub(crate) fn queue(&mut self, address: &HostPort) -> bool {
        let Some(server) = self.servers.iter_mut().find(|it| it.address == *address) else {
            return false;
        };
        if server.session().is_some() || matches!(server.state, State::Queued | State::Dialing) {
            return false;
        }
        (server.state, server.dial) = (State::Queued, None);
        true
    }

    /// Takes the first queued dial, and numbers it.
    pub(crate) fn start_dial(&mut self) -> Option<(u64, HostPort)> {
        let server = self.servers.iter_mut().find(|it| it.is_queued())?;
        self.dials += 1;
        (server.state, server.dial) = (State::Dialing, Some(self.dials));
        Some((self.dials, server.address.clone()))
    }

    pub(crate) fn is_dialing(&self, dial: u64) -> bool {
        let mut servers = self.servers.iter();
        servers.any(|it| it.dial == Some(dial) && matches!(it.state, State::Dialing))
    }

    pub(crate) fn finish_dial(&mut self, dial: u64, result: Result<Session, DialError>) {
        if let Some(server) = self.of_dial(dial) {
            server.outcomes += 1;
            server.error = result.as_ref().err().cloned();
            server.state = result.map_or(State::Idle, State::Open);
        }
    }

    /// Records the end of a dial or its connection. The other servers then come first.
    pub(crate) fn close(&mut self, dial: u64) {
        if let Some(server) = self.of_dial(dial) {
            server.state = State::Idle;
        }
        self.servers.sort_by_key(|it| it.dial == Some(dial));
    }

    fn of_dial(&mut self, dial: u64) -> Option<&mut Server> {
        self.servers.iter_mut().find(|it| it.dial == Some(dial))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn callers_share_a_dial_and_failing_servers_take_turns() {
        let servers = ["a:1", "b:1", "c:1"].map(|it| it.parse::<HostPort>().unwrap());
        let mut first_picks = BTreeSet::new();
        for _ in 0..100 {
            let (mut table, mut tried) = (Table::default(), BTreeSet::new());
            table.set_addresses(&servers, &[]);
            first_picks.insert(table.servers[0].address.to_string());
            assert!(servers.iter().all(|it| table.queue(it)));
            for _ in &servers {
                let (dial, server) = table.start_dial().unwrap();
                assert!(tried.insert(server.to_string()));
                assert!(!servers.iter().any(|it| table.queue(it)));
                table.close(dial);
                assert!(table.queue(&server));
                table.close(dial);
                assert!(table.get(&server).unwrap().is_queued());
            }
        }
        assert_eq!(first_picks.len(), servers.len());
    }
}
