//! Certificates in files, for nodes and their clients.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use rcgen::{CertificateParams, DnType};
use testkit::Ca;

/// A CA with its certificate in a file.
pub(crate) struct Authority {
    issuer: Ca,
    /// Its certificate.
    pub(crate) pem: PathBuf,
}

/// A certificate and its key, in files.
#[derive(Clone)]
pub(crate) struct Pair {
    /// The certificate.
    pub(crate) cert: String,
    /// Its private key.
    pub(crate) key: String,
}

impl Authority {
    /// Creates a CA and writes its certificate to `NAME.pem` in `dir`.
    pub(crate) fn new(dir: &Path, name: &str) -> Self {
        let issuer = Ca::new(name);
        let pem = dir.join(format!("{name}.pem"));
        std::fs::write(&pem, issuer.pem()).expect("written");
        Self { issuer, pem }
    }

    /// The path of its certificate.
    pub(crate) fn ca(&self) -> &str {
        self.pem.to_str().expect("UTF-8")
    }

    /// Issues a server and client certificate for these addresses.
    pub(crate) fn issue(&self, name: &str, ips: &[IpAddr]) -> Pair {
        self.issue_with(name, ips, |_| {})
    }

    /// Issues an expired certificate.
    pub(crate) fn issue_expired(&self, name: &str, ips: &[IpAddr]) -> Pair {
        self.issue_with(name, ips, testkit::expire)
    }

    /// Issues a certificate whose parameters are adjusted by `change`.
    pub(crate) fn issue_with(
        &self,
        name: &str,
        ips: &[IpAddr],
        change: impl FnOnce(&mut CertificateParams),
    ) -> Pair {
        let issued = self.issuer.issue(ips, |parameters| {
            parameters.distinguished_name.push(DnType::CommonName, name);
            change(parameters);
        });
        let directory = self.pem.parent().expect("a directory");
        let write = |ending: &str, text: String| {
            let path = directory.join(format!("{name}.{ending}"));
            std::fs::write(&path, text).expect("written");
            path.to_str().expect("UTF-8").to_owned()
        };
        Pair {
            cert: write("crt", issued.certificate),
            key: write("key", issued.key),
        }
    }
}

impl Pair {
    /// Formats the pair as a Secret resource in JSON, which is also valid YAML.
    pub(crate) fn secret(&self, name: &str) -> String {
        let read = |path: &str| std::fs::read_to_string(path).expect("read");
        let secret = serde_json::json!({
            "kind": "Secret", "name": name,
            "certificate_chain": read(&self.cert), "private_key": read(&self.key),
        });
        secret.to_string()
    }

    /// Returns the `skein` flags that present this certificate.
    pub(crate) fn arguments(&self, authority: &Authority) -> Vec<String> {
        let flags = [
            ("--cacert", authority.ca()),
            ("--cert", &self.cert),
            ("--key", &self.key),
        ];
        flags
            .iter()
            .flat_map(|(flag, value)| [(*flag).to_owned(), (*value).to_owned()])
            .collect()
    }

    /// Overwrites the files of `other`, key first, so that they briefly do not match.
    pub(crate) fn replace(&self, other: &Self) {
        let put = |from: &str, to: &str| {
            let text = std::fs::read(from).expect("read");
            let new = format!("{to}.new");
            std::fs::write(&new, text).expect("written");
            std::fs::rename(new, to).expect("renamed");
        };
        put(&self.key, &other.key);
        put(&self.cert, &other.cert);
    }
}
