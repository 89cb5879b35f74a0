//! The roll call by which provisioned servers make sure that none of them is in a mesh yet.
//!
//! A server responds on its client port only while it waits with an empty disk. So a server that
//! has lost its disk cannot complete the roll call while any other is running, off or cut off.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use aws_lc_rs::hmac;
use model::HostPort;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::token::Token;

/// A request is this and a nonce. The response is the server's id, and a tag of the nonce and id.
const GREETING: &[u8; 16] = b"skein roll call\n";
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// Further connections are closed at once.
const CONNECTIONS_MAX: usize = 256;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

type Id = [u8; 16];

/// One waiting server's part in the roll call.
#[derive(Debug, Clone)]
pub struct RollCall {
    servers: Vec<HostPort>,
    key: hmac::Key,
    id: Id,
}

impl RollCall {
    /// The roll call of the servers that `token` names.
    pub fn new(token: &Token) -> Self {
        Self {
            servers: token.servers.clone(),
            key: hmac::Key::new(hmac::HMAC_SHA256, &token.secret.0),
            id: rand::random(),
        }
    }

    /// Responds to the other servers, and to this one.
    pub async fn serve(&self, listener: TcpListener) -> Infallible {
        let mut connections = JoinSet::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            while connections.try_join_next().is_some() {}
            if connections.len() < CONNECTIONS_MAX {
                connections.spawn(timeout(EXCHANGE_TIMEOUT, self.clone().respond(stream)));
            }
        }
    }

    async fn respond(self, mut stream: TcpStream) -> io::Result<()> {
        let mut request = [0; 32];
        stream.read_exact(&mut request).await?;
        let nonce = request
            .strip_prefix(GREETING)
            .ok_or(io::ErrorKind::InvalidData)?;
        let tag = hmac::sign(&self.key, &[nonce, &self.id].concat());
        stream
            .write_all(&[&self.id[..], tag.as_ref()].concat())
            .await
    }

    /// Succeeds if this server should found the mesh: all are waiting, and it is the first.
    ///
    /// # Errors
    /// What it has to wait for.
    pub async fn take(&self) -> Result<(), String> {
        let mut ids = Vec::new();
        for server in &self.servers {
            let id = timeout(EXCHANGE_TIMEOUT, self.call(server)).await;
            let id = id.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            let id = id.map_err(|error| format!("a new mesh needs {server}: {error}"))?;
            if ids.contains(&id) {
                return Err(format!(
                    "{server} and another address of the token lead to the same server"
                ));
            }
            ids.push(id);
        }
        match ids.first() == Some(&self.id) {
            true => Ok(()),
            false => Err("the token's first server is about to found the mesh".to_owned()),
        }
    }

    async fn call(&self, server: &HostPort) -> io::Result<Id> {
        let mut addresses: Vec<SocketAddr> = lookup_host(server.to_string()).await?.collect();
        addresses.sort_unstable();
        addresses.dedup();
        // Each server behind a shared name could reach itself there, and take itself for the first.
        let remote = addresses
            .iter()
            .filter(|it| !it.ip().is_loopback() && !is_link_local(it));
        let (ipv4, ipv6): (Vec<&SocketAddr>, Vec<_>) = remote.partition(|it| it.is_ipv4());
        if ipv4.len() > 1 || (ipv4.is_empty() && ipv6.len() > 1) {
            return Err(io::Error::other(
                "the name has several addresses; give `skein provision` one for each server",
            ));
        }
        let mut stream = TcpStream::connect(&addresses[..]).await?;
        let nonce: [u8; 16] = rand::random();
        let (mut id, mut tag) = (Id::default(), [0; 32]);
        let exchange = async {
            stream.write_all(&[*GREETING, nonce].concat()).await?;
            stream.read_exact(&mut id).await?;
            stream.read_exact(&mut tag).await
        };
        match exchange.await.is_ok() && hmac::verify(&self.key, &[nonce, id].concat(), &tag).is_ok()
        {
            true => Ok(id),
            false => Err(io::Error::other(
                "it is in a mesh already, or has another token",
            )),
        }
    }
}

fn is_link_local(address: &SocketAddr) -> bool {
    matches!(address, SocketAddr::V6(it) if it.ip().is_unicast_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Fingerprint;

    #[tokio::test]
    async fn only_the_first_server_founds_and_only_while_all_wait() {
        let (mut listeners, mut servers) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            servers.push(HostPort::from(listener.local_addr().unwrap()));
            listeners.push(listener);
        }
        let token = Token::generate(servers.clone(), Fingerprint([0; 32]));
        let calls = [(); 3].map(|()| RollCall::new(&token));
        let mut tasks = Vec::new();
        for (call, listener) in calls.clone().into_iter().zip(listeners) {
            tasks.push(tokio::spawn(async move { call.serve(listener).await }));
        }
        assert_eq!(calls[0].take().await, Ok(()));
        assert!(calls[1].take().await.unwrap_err().contains("first server"));

        let other = RollCall::new(&Token::generate(servers.clone(), token.root));
        assert!(other.take().await.unwrap_err().contains("another token"));
        let twice = RollCall {
            servers: vec![servers[0].clone(); 2],
            ..calls[0].clone()
        };
        assert!(twice.take().await.unwrap_err().contains("the same server"));

        let last = tasks.pop().unwrap();
        last.abort();
        assert!(last.await.unwrap_err().is_cancelled());
        assert!(
            calls[0]
                .take()
                .await
                .unwrap_err()
                .contains(&servers[2].to_string())
        );
    }
}
