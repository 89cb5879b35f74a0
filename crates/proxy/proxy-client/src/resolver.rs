//! Resolves one host with the system's resolver, and keeps the last good result while that fails.
//!
//! The system's resolver blocks and cannot be cancelled. So one lookup at a time runs on a thread
//! of its own, which delays neither a runtime nor its shutdown.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::message::Error;

/// How long a result is used without a new lookup.
const RESULT_TTL: Duration = Duration::from_secs(5);
/// How long a failed lookup is not repeated.
const FAILURE_TTL: Duration = Duration::from_secs(1);
/// How long the call that starts a lookup waits for it, if there is an earlier result to fall back
/// on. Other calls do not wait.
const REFRESH_WAIT: Duration = Duration::from_millis(500);
/// Maximum number of addresses of one host; further ones are ignored.
const ADDRESSES_MAX: usize = 16;

type Lookup = fn(&str, u16) -> io::Result<Vec<SocketAddr>>;

/// The addresses of one host and port.
pub(crate) struct Resolver {
    host: Arc<str>,
    port: u16,
    lookup: Lookup,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    /// The last good result.
    addresses: Vec<SocketAddr>,
    last_error: String,
    expires: Option<Instant>,
    is_in_flight: bool,
}

impl State {
    /// Returns whether the caller is to start a lookup.
    fn begin(&mut self) -> bool {
        let is_due = !self.is_in_flight && self.expires.is_none_or(|at| at <= Instant::now());
        self.is_in_flight |= is_due;
        is_due
    }

    fn finish(&mut self, result: io::Result<Vec<SocketAddr>>) {
        let ttl = match result {
            Ok(addresses) => {
                self.addresses = addresses;
                RESULT_TTL
            }
            Err(error) => {
                self.last_error = error.to_string();
                FAILURE_TTL
            }
        };
        self.expires = Some(Instant::now() + ttl);
        self.is_in_flight = false;
    }
}

impl Resolver {
    pub(crate) fn new(host: &str, port: u16) -> Self {
        Self {
            host: host.into(),
            port,
            lookup: |host, port| {
                Ok((host, port)
                    .to_socket_addrs()?
                    .take(ADDRESSES_MAX)
                    .collect())
            },
            state: watch::Sender::default(),
        }
    }

    /// The addresses to try, in order.
    pub(crate) async fn addresses(&self) -> Result<Vec<SocketAddr>, Error> {
        if let Ok(ip) = self.host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(ip, self.port)]);
        }
        let has_started = self.state.send_if_modified(State::begin);
        if has_started {
            self.spawn_lookup();
        }
        let has_fallback = !self.state.borrow().addresses.is_empty();
        if !has_fallback {
            self.lookup_finished().await;
        } else if has_started {
            let _ = tokio::time::timeout(REFRESH_WAIT, self.lookup_finished()).await;
        }
        let state = self.state.borrow();
        if state.addresses.is_empty() {
            let (host, cause) = (&self.host, &state.last_error);
            return Err(Error::Failed(format!("cannot resolve {host}: {cause}")));
        }
        Ok(state.addresses.clone())
    }

    async fn lookup_finished(&self) {
        // This cannot fail, because `self` holds the sender.
        let mut state = self.state.subscribe();
        let _ = state.wait_for(|state| !state.is_in_flight).await;
    }

    fn spawn_lookup(&self) {
        let (host, port, lookup) = (Arc::clone(&self.host), self.port, self.lookup);
        let state = self.state.clone();
        let thread = std::thread::Builder::new().name("resolver".into());
        let spawned = thread.spawn(move || {
            let result = lookup(&host, port);
            state.send_modify(|state| state.finish(result));
        });
        if let Err(error) = spawned {
            self.state.send_modify(|state| state.finish(Err(error)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILS: Lookup = |_, _| Err(io::Error::other("no such host"));
    const FIRST: Lookup = |_, port| Ok(vec![([127, 0, 0, 1], port).into()]);

    #[tokio::test]
    async fn keeps_the_last_good_result_while_lookups_fail() {
        let mut resolver = Resolver::new("auth.test", 80);
        let expire = |resolver: &Resolver| resolver.state.send_modify(|it| it.expires = None);
        resolver.lookup = FAILS;
        let error = resolver.addresses().await.unwrap_err();
        assert_eq!(error.to_string(), "cannot resolve auth.test: no such host");

        let expected = FIRST("", 80).unwrap();
        for lookup in [FIRST, FAILS] {
            resolver.lookup = lookup;
            expire(&resolver);
            assert_eq!(resolver.addresses().await.unwrap(), expected);
        }
    }

    #[test]
    fn only_one_lookup_is_in_flight() {
        let mut state = State::default();
        assert!(state.begin());
        assert!(!state.begin());
    }
}
