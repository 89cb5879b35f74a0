//! A frozen program for release 0.1 (commit 096529e). `client-0-1 ENDPOINT CA CERT KEY` reads a
//! node's status over TLS.

#![allow(dead_code, reason = "most of the program only has to compile")]

#[macro_use]
#[path = "../macros.rs"]
mod macros;
mod protobuf;
mod store;

use std::error::Error;
use std::fmt::{Debug, Display};
use std::net::IpAddr;
use std::time::Duration;

use tls::{Credentials, Dialer, Fault, Files, LOOK_EVERY, Named, Standing, Use};

implements!(Files, Named, Fault, Standing, Use: Clone + Debug + Eq + Send + Sync);
implements!(Files, Standing: Default);
implements!(Named: Display);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, endpoint, ca, certificate, key] = &arguments[..] else {
        return Err("expected ENDPOINT CA CERT KEY".into());
    };
    let files = Files {
        own: Some((Named::new("CERT", certificate), Named::new("KEY", key))),
        trusted_ca: Some(Named::held("CA", ca, std::fs::read_to_string(ca)?)),
    };
    let client = store::connect(endpoint, Dialer::tls(files)?, None)?;
    client.status().await?;
    Ok(())
}

fn reloading_dialer(files: Files, address: Option<IpAddr>) -> Result<Dialer, Fault> {
    let credentials = Credentials::load(files, address.map_or(Use::Clients, Use::Peers))?;
    let Standing {
        expires,
        reloads,
        refused,
    } = credentials.standing();
    let _: (u64, u64, Option<Fault>, Duration) = (expires, reloads, refused, LOOK_EVERY);
    tokio::spawn(credentials.clone().follow());
    Ok(Dialer::peers(credentials))
}

fn reject(source: &Named) -> Fault {
    source.fault("it is empty", "use a PEM file")
}
