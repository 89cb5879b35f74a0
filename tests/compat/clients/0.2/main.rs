//! A frozen program for release 0.2 (commit 7094c38d). `client-0-2 ENDPOINT CA CERT KEY` reads a
//! node's status over TLS.
//!
//! It includes the modules of the 0.1 program that 0.2 left unchanged.

#![allow(dead_code, reason = "most of the program only has to compile")]

#[macro_use]
#[path = "../macros.rs"]
mod macros;
mod additions;
mod protobuf;
#[path = "../0.1/protobuf.rs"]
mod protobuf_0_1;
#[path = "../0.1/store.rs"]
mod store;

use std::error::Error;
use std::fmt::{Debug, Display};
use std::net::IpAddr;
use std::time::Duration;

use tls::{
    CertificateStatus, Credentials, Dialer, LoadError, PemSource, PortKind, RELOAD_INTERVAL,
    TlsFiles,
};

implements!(TlsFiles, PemSource, LoadError, CertificateStatus, PortKind: Clone + Debug + Eq + Send + Sync);
implements!(TlsFiles, CertificateStatus: Default);
implements!(PemSource: Display);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, endpoint, ca, certificate, key] = &arguments[..] else {
        return Err("expected ENDPOINT CA CERT KEY".into());
    };
    let files = TlsFiles {
        identity: Some((
            PemSource::new("CERT", certificate),
            PemSource::new("KEY", key),
        )),
        trusted_ca: Some(PemSource::inline("CA", ca, std::fs::read_to_string(ca)?)),
    };
    let client = store::connect(endpoint, Dialer::tls(files)?, None)?;
    client.status().await?;
    Ok(())
}

fn reloading_dialer(files: TlsFiles, address: Option<IpAddr>) -> Result<Dialer, LoadError> {
    let credentials = Credentials::load(files, address.map_or(PortKind::Clients, PortKind::Peers))?;
    let CertificateStatus {
        expires,
        reloads,
        reload_error,
    } = credentials.status();
    let _: (u64, u64, Option<LoadError>, Duration) =
        (expires, reloads, reload_error, RELOAD_INTERVAL);
    tokio::spawn(credentials.clone().watch_files());
    Ok(Dialer::peers(credentials))
}

fn reject(source: &PemSource) -> LoadError {
    source.error("it is empty", "use a PEM file")
}
