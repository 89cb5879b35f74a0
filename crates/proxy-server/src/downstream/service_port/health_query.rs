//! Asks a service port whether one of its instances is usable, without making a call.
//!
//! The query is a ClientHello with the instance's server name and [`ALPN`]. The node responds with
//! `unrecognized_name` if the instance is absent or failing, and otherwise closes the connection.
//! Version 0.3 sends that alert only for an absent instance. The response is not authenticated, so
//! it must never exclude the last instance.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::downstream::passthrough::UNRECOGNIZED_NAME;

pub(super) const ALPN: &str = "skein-health";

/// Whether the node at `service_port` has a usable instance with this server name.
///
/// # Errors
/// The node was not reached. The caller sets the timeout.
pub async fn is_instance_usable(service_port: SocketAddr, server_name: &str) -> io::Result<bool> {
    let mut stream = TcpStream::connect(service_port).await?;
    stream.write_all(&query(server_name)).await?;
    let (mut stream, mut response) = (stream.take(UNRECOGNIZED_NAME.len() as u64), Vec::new());
    stream.read_to_end(&mut response).await?;
    Ok(response != UNRECOGNIZED_NAME)
}

/// RFC 8446, 4.1.2.
fn query(server_name: &str) -> Vec<u8> {
    let names = field(&[], &field(&[0], server_name.as_bytes()));
    let protocols = field(&[], &[&[ALPN.len() as u8][..], ALPN.as_bytes()].concat());
    let extensions = [field(&[0, 0], &names), field(&[0, 16], &protocols)].concat();
    // The version, the random, no session, one cipher suite, and no compression.
    let fixed: [&[u8]; 5] = [&[3, 3], &[0; 32], &[0], &[0, 2, 0x13, 1], &[1, 0]];
    let message = field(&[1, 0], &field(&fixed.concat(), &extensions));
    field(&[22, 3, 1], &message)
}

/// `head`, and then `body` with its length in two bytes.
fn field(head: &[u8], body: &[u8]) -> Vec<u8> {
    [head, &(body.len() as u16).to_be_bytes()[..], body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::client_hello::ClientHelloParser;

    #[test]
    fn a_query_is_a_client_hello() {
        let parsed = ClientHelloParser::default().parse(&query("a.api.default.skein"));
        let hello = parsed.unwrap().unwrap();
        assert!(hello.offers(ALPN));
        assert_eq!(hello.server_name.as_deref(), Some("a.api.default.skein"));
    }
}
