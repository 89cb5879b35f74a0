//! Which certificate the listeners with TLS show to one who comes for the first time.

use std::error::Error;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};

use ::tls::{Calling, CallingTerms, Named, Version, said};

use crate::harness::{Authority, Mesh, PATIENCE, until};

/// Waits until all nodes show the certificate of this name: from files, and from the Secret.
pub(super) fn wait_shown(mesh: &Mesh, ca: &Authority, name: &str) {
    let wanted = format!("CN={name}");
    for address in [mesh.at(8443), mesh.at(8444)].concat() {
        until(&format!("{address} shows {wanted}"), || {
            let found = subject(address, ca);
            found
                .inspect_err(|fault| eprintln!("no handshake with {address}: {fault}"))
                .is_ok_and(|subject| subject == wanted)
        });
    }
}

/// The subject of the certificate that is shown there, which has to be good for `secure.test`.
fn subject(address: SocketAddr, ca: &Authority) -> Result<String, Box<dyn Error>> {
    // A new one each time: who resumes a session is shown nothing.
    let calling = Calling::load(CallingTerms {
        ca: Some(Named::new("trusted_ca", ca.ca())),
        names: Vec::new(),
        pinned_sha256: Vec::new(),
        own: None,
        minimum: Version::V12,
        alpn: Vec::new(),
    });
    let calling = calling.expect("a good CA");
    let session = calling.session(Some("secure.test"), address.ip());
    let mut session = session.expect("a good name");
    let mut stream = TcpStream::connect_timeout(&address, PATIENCE)?;
    stream.set_read_timeout(Some(PATIENCE))?;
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
        opened.map_err(|breach| breach.to_string())?;
    }
    let identity = session.peer_identity().ok_or("no certificate")?;
    let subject = said(&identity, "Subject").next().ok_or("no subject")?;
    Ok(subject.to_owned())
}
