//! Runs the node's DNS server while the config has Services.
//!
//! It is authoritative for `skein.`, and forwards other names for clients on loopback, so that it
//! can be the server in `/etc/resolv.conf` without being an open resolver. Its sockets are in the
//! descriptor store, where queries wait while the node restarts.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::AsFd as _;
use std::time::Duration;

use proxy_dns::server::forward::Forwarder;
use proxy_dns::server::{Answer, Handler, Query, Server};
use socket_store::{Endpoint, Transport};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::catalog::Catalog;

/// The wait after the address could not be bound.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The sockets' owner in the descriptor store.
const OWNER: &str = "service-dns";
/// How long systemd may take to close its copy of a socket at an earlier address.
const RELEASE_TIME: Duration = Duration::from_secs(1);

/// Closes the stored sockets, unless they are at the address that this process serves.
pub(crate) fn release_stored(served: Option<SocketAddr>) {
    socket_store::retain(OWNER, |stored| Some(stored.address) == served);
}

/// The task that binds and serves.
pub(crate) struct DnsTask {
    pub(crate) address: SocketAddr,
    /// The servers for other names; empty for the system's.
    pub(crate) upstreams: Vec<SocketAddr>,
    pub(crate) catalog: Catalog,
    /// The output: why the server is not running although it should.
    pub(crate) error: watch::Sender<Option<String>>,
}

impl DnsTask {
    /// Never returns. The server stays once it has started, because the machine's resolver may
    /// depend on it for other names.
    pub(crate) async fn run(self) {
        let mut active = self.catalog.active.clone();
        let was_running = !socket_store::take(OWNER, self.endpoint(Transport::Udp)).is_empty();
        let mut awaits_release = socket_store::is_enabled();
        loop {
            let needed =
                active.wait_for(|it| was_running || !it.compiled.config.services.is_empty());
            if needed.await.map(drop).is_err() {
                return std::future::pending().await;
            }
            match self.bind() {
                Ok(server) => {
                    self.error.send_replace(None);
                    let handler = NodeHandler {
                        catalog: self.catalog,
                        forwarder: Forwarder::new(self.address, self.upstreams),
                    };
                    match server.run(&handler).await {}
                }
                Err(error) if error.kind() == ErrorKind::AddrInUse && awaits_release => {
                    awaits_release = false;
                    sleep(RELEASE_TIME).await;
                    continue;
                }
                // A retry would take the port from its owner as soon as that restarts.
                Err(error) if error.kind() == ErrorKind::AddrInUse => {
                    self.report(&error, "free the port and restart the node");
                    return std::future::pending().await;
                }
                Err(error) => self.report(&error, "grant CAP_NET_BIND_SERVICE"),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Takes both sockets from the descriptor store, or else binds and stores both.
    fn bind(&self) -> io::Result<Server> {
        let take = |transport| socket_store::take(OWNER, self.endpoint(transport)).pop();
        if let (Some(udp), Some(tcp)) = (take(Transport::Udp), take(Transport::Tcp)) {
            return Server::from_std(udp.into(), tcp.into());
        }
        release_stored(None);
        let tcp = TcpListener::bind(self.address)?;
        let udp = UdpSocket::bind(tcp.local_addr()?)?;
        socket_store::add(OWNER, self.endpoint(Transport::Udp), &[udp.as_fd()]);
        socket_store::add(OWNER, self.endpoint(Transport::Tcp), &[tcp.as_fd()]);
        Server::from_std(udp, tcp)
    }

    fn endpoint(&self, transport: Transport) -> Endpoint {
        let address = self.address;
        Endpoint { transport, address }
    }

    fn report(&self, error: &io::Error, remedy: &str) {
        let message = format!(
            "failed to bind the DNS server to {}: {error}; {remedy}, or set --service-dns to \
             another address or `off`",
            self.address
        );
        if self.error.send_replace(Some(message.clone())).as_ref() != Some(&message) {
            tracing::warn!(error = %message, "the names of services do not resolve on this node");
        }
    }
}

struct NodeHandler {
    catalog: Catalog,
    forwarder: Forwarder,
}

impl Handler for NodeHandler {
    async fn handle(&self, query: &Query) -> Vec<u8> {
        let is_local = query.client().ip().to_canonical().is_loopback();
        match self.catalog.answer(query, is_local).await {
            answer if !is_local => query.respond_without_recursion(&answer),
            Answer::Outside => self.forwarder.forward(query, query.transport()).await,
            answer => query.respond(&answer),
        }
    }
}
