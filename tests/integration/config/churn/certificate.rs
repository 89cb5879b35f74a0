//! Checks which certificate the TLS listeners present to a new client.

use std::error::Error;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};

use ::tls::{ClientContext, ClientSettings, PemSource, Version};

use crate::harness::{Authority, Mesh, WAIT_TIMEOUT, until};

/// Waits until all nodes present the certificate `name`, both from files and from the Secret.
pub(super) fn wait_for_certificate(mesh: &Mesh, ca: &Authority, name: &str) {
    let wanted = format!("CN={name}");
    for address in [mesh.addresses(8443), mesh.addresses(8444)].concat() {
        until(&format!("{address} presents {wanted}"), || {
            let found = subject(address, ca);
            found
                .inspect_err(|error| eprintln!("no handshake with {address}: {error}"))
                .is_ok_and(|subject| subject == wanted)
        });
    }
}

/// Returns the subject of the presented certificate, which must be valid for `secure.test`.
fn subject(address: SocketAddr, ca: &Authority) -> Result<String, Box<dyn Error>> {
    // Use a new client config each time: a resumed session has no certificate.
    let calling = ClientContext::load(ClientSettings {
        ca: Some(PemSource::new("trusted_ca", ca.ca())),
        names: Vec::new(),
        pinned_sha256: Vec::new(),
        identity: None,
        min_version: Version::V12,
        alpn: Vec::new(),
    });
    let calling = calling.expect("a valid CA");
    let session = calling.session(Some("secure.test"), address.ip());
    let mut session = session.expect("a valid name");
    let mut stream = TcpStream::connect_timeout(&address, WAIT_TIMEOUT)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let mut bytes = [0; 4096];
    loop {
        while session.has_records() {
            session.write_records(&mut stream)?;
        }
        if !session.is_handshaking() {
            break;
        }
        let read = stream.read(&mut bytes)?;
        if read == 0 {
            return Err("the connection ended".into());
        }
        let opened = session.open(&bytes[..read], |_| {});
        opened.map_err(|error| error.to_string())?;
    }
    let peer = session.peer().ok_or("no certificate")?;
    Ok(peer.subject.ok_or("no subject")?)
}
