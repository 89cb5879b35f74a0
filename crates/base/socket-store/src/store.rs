//! This process's copy of the stored sockets, which it keeps equal to the service manager's.

use std::collections::BTreeMap;
use std::io;
use std::net::Shutdown;
use std::os::fd::BorrowedFd;

use socket2::Socket;

use crate::endpoint::{Endpoint, Transport};
use crate::manager::{Inherited, Manager};

/// Ends the owner's part of a name.
const SEPARATOR: char = '@';

pub(crate) struct Store<M> {
    manager: M,
    /// By the name that the manager knows.
    entries: BTreeMap<String, Entry>,
}

/// The sockets of one endpoint: one for each worker, with `SO_REUSEPORT`.
struct Entry {
    owner: String,
    endpoint: Endpoint,
    sockets: Vec<Socket>,
    /// Whether this process has served it.
    is_claimed: bool,
}

impl<M: Manager> Store<M> {
    pub(crate) fn new(manager: M, inherited: Vec<Inherited>) -> Self {
        let entries = BTreeMap::new();
        let mut store = Self { manager, entries };
        for Inherited { name, socket } in inherited {
            // Other names are those of a socket unit, which is not supported.
            let Some((owner, _)) = name.split_once(SEPARATOR) else {
                continue;
            };
            match Endpoint::of(&socket) {
                Some(endpoint) => store
                    .entry(name.clone(), owner, endpoint)
                    .sockets
                    .push(socket),
                // The previous process died while it was closing this one.
                None => log_failure(&name, store.manager.remove(&name)),
            }
        }
        store
    }

    pub(crate) fn take(&mut self, owner: &str, endpoint: Endpoint) -> Vec<Socket> {
        let is_wanted = |entry: &Entry| entry.owner == owner && entry.endpoint == endpoint;
        let Some(entry) = self.entries.values_mut().find(|entry| is_wanted(entry)) else {
            self.close_if(|entry| !entry.is_claimed && entry.blocks(endpoint));
            return Vec::new();
        };
        entry.is_claimed = true;
        let copies = entry.sockets.iter().map(|socket| {
            // A service manager may have changed the flag, which all copies share.
            socket.set_nonblocking(true)?;
            socket.try_clone()
        });
        copies.collect::<io::Result<_>>().unwrap_or_else(|error| {
            // A socket that stays open without a worker would swallow its share of the clients.
            tracing::warn!(%endpoint, %error, "failed to reuse stored sockets; binding again");
            self.close_if(is_wanted);
            Vec::new()
        })
    }

    pub(crate) fn add(&mut self, owner: &str, endpoint: Endpoint, sockets: &[BorrowedFd<'_>]) {
        // The next process would bind another port.
        if endpoint.address.port() == 0 || sockets.is_empty() {
            return;
        }
        // `LISTEN_FDNAMES` separates names with colons.
        let name = format!("{owner}{SEPARATOR}{endpoint}").replace(':', "_");
        let copies = sockets
            .iter()
            .map(|fd| fd.try_clone_to_owned().map(Socket::from));
        let result = copies.collect::<io::Result<Vec<_>>>().and_then(|copies| {
            let entry = self.entry(name.clone(), owner, endpoint);
            entry.is_claimed = true;
            entry.sockets.extend(copies);
            self.manager.store(&name, sockets)
        });
        log_failure(&name, result);
    }

    pub(crate) fn retain(&mut self, owner: &str, is_served: impl Fn(Endpoint) -> bool) {
        self.close_if(|entry| entry.owner == owner && !is_served(entry.endpoint));
    }

    fn entry(&mut self, name: String, owner: &str, endpoint: Endpoint) -> &mut Entry {
        self.entries.entry(name).or_insert_with(|| Entry {
            owner: owner.to_owned(),
            endpoint,
            sockets: Vec::new(),
            is_claimed: false,
        })
    }

    fn close_if(&mut self, should_close: impl Fn(&Entry) -> bool) {
        for (name, entry) in self.entries.extract_if(.., |_, entry| should_close(entry)) {
            // This acts on all copies, so the address is free before the manager closes its own.
            // A UDP socket is left alone, because its sessions may still be draining.
            if entry.endpoint.transport == Transport::Tcp {
                for socket in &entry.sockets {
                    let _ = socket.shutdown(Shutdown::Read);
                }
            }
            log_failure(&name, self.manager.remove(&name));
        }
    }
}

impl Entry {
    /// Whether these sockets may prevent binding `endpoint`.
    fn blocks(&self, endpoint: Endpoint) -> bool {
        let is_dual_stack = |socket: &Socket| socket.only_v6().is_ok_and(|only| !only);
        let covers_ipv4 =
            self.endpoint.address.ip().is_unspecified() && self.sockets.iter().any(is_dual_stack);
        self.endpoint.overlaps(endpoint) || (covers_ipv4 && self.endpoint.shares_port(endpoint))
    }
}

fn log_failure(name: &str, result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(name, %error, "failed to update the service manager's descriptor store");
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
    use std::os::fd::AsFd as _;

    use super::*;

    /// Like a busy systemd, it keeps removed sockets open.
    #[derive(Default)]
    struct Fake {
        stored: Vec<Inherited>,
        removed: Vec<Inherited>,
    }

    impl Manager for Fake {
        fn store(&mut self, name: &str, sockets: &[BorrowedFd<'_>]) -> io::Result<()> {
            assert!(!name.contains(':'), "{name}");
            for socket in sockets {
                let (name, socket) = (name.to_owned(), socket.try_clone_to_owned()?.into());
                self.stored.push(Inherited { name, socket });
            }
            Ok(())
        }

        fn remove(&mut self, name: &str) -> io::Result<()> {
            self.removed
                .extend(self.stored.extract_if(.., |it| it.name == name));
            Ok(())
        }
    }

    fn restart(store: Store<Fake>) -> Store<Fake> {
        let copy = |it: &Inherited| Inherited {
            name: it.name.clone(),
            socket: it.socket.try_clone().unwrap(),
        };
        let inherited = store.manager.stored.iter().map(copy).collect();
        Store::new(store.manager, inherited)
    }

    fn tcp(address: SocketAddr) -> Endpoint {
        let transport = Transport::Tcp;
        Endpoint { transport, address }
    }

    fn with_listener(owner: &str) -> (Store<Fake>, Endpoint) {
        let mut store = Store::new(Fake::default(), Vec::new());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = tcp(listener.local_addr().unwrap());
        store.add(owner, endpoint, &[listener.as_fd()]);
        (store, endpoint)
    }

    #[test]
    fn the_next_process_gets_what_arrived_in_between() {
        let (mut store, web) = with_listener("listener");
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let dns = Endpoint::of(&socket.try_clone().unwrap().into()).unwrap();
        store.add("listener", dns, &[socket.as_fd()]);
        drop(socket);
        let mut store = restart(store);
        let client = TcpStream::connect(web.address).unwrap();
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        sender.send_to(b"query", dns.address).unwrap();

        let mut blocking = |endpoint| {
            let socket = store.take("listener", endpoint).remove(0);
            assert!(socket.nonblocking().unwrap());
            socket.set_nonblocking(false).unwrap();
            socket
        };
        let (_, peer) = TcpListener::from(blocking(web)).accept().unwrap();
        assert_eq!(peer, client.local_addr().unwrap());
        assert_eq!(UdpSocket::from(blocking(dns)).recv(&mut [0; 8]).unwrap(), 5);
        assert_eq!(
            store.take("listener", web).len(),
            1,
            "a port can be reopened"
        );
    }

    #[test]
    fn a_socket_that_is_no_longer_served_frees_its_address_at_once() {
        let (mut store, endpoint) = with_listener("listener");
        store.retain("admin", |_| false);
        store.retain("listener", |served| served == endpoint);
        assert!(TcpListener::bind(endpoint.address).is_err());
        store.retain("listener", |_| false);
        assert!(store.manager.stored.is_empty());
        TcpListener::bind(endpoint.address).unwrap();
        // As if the removal had never reached the manager.
        store.manager.stored = std::mem::take(&mut store.manager.removed);
        let mut store = restart(store);
        assert!(store.take("listener", endpoint).is_empty() && store.manager.stored.is_empty());
    }

    #[test]
    fn sockets_that_share_a_port_both_outlast_a_restart() {
        let (mut store, specific) = with_listener("service");
        let wildcard = tcp(SocketAddr::from(([0, 0, 0, 0], specific.address.port())));
        store.take("service", specific)[0]
            .set_reuse_port(true)
            .unwrap();
        let edge = Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        edge.set_reuse_address(true).unwrap();
        edge.set_reuse_port(true).unwrap();
        edge.bind(&wildcard.address.into()).unwrap();
        edge.listen(1).unwrap();
        store.add("listener", wildcard, &[edge.as_fd()]);
        let mut store = restart(store);
        assert_eq!(store.take("listener", wildcard).len(), 1);
        assert_eq!(store.take("service", specific).len(), 1);
    }

    #[test]
    fn an_address_changes_hands_only_across_a_restart() {
        let (mut store, endpoint) = with_listener("admin");
        assert!(store.take("listener", endpoint).is_empty());
        assert!(TcpListener::bind(endpoint.address).is_err());
        let mut store = restart(store);
        let wildcard = tcp(SocketAddr::from(([0, 0, 0, 0], endpoint.address.port())));
        assert!(store.take("listener", wildcard).is_empty());
        TcpListener::bind(endpoint.address).unwrap();
    }
}
