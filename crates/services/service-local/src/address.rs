//! The address of a node's service socket.

use std::fs::{self, Permissions};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};

/// The size of `sun_path`, less its NUL byte.
const MAX_ADDRESS_BYTES: usize = 107;

/// The Unix socket on which a node serves `skein run`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum SocketAddress {
    /// `@NAME`, in the abstract namespace, which belongs to the network namespace.
    Abstract(String),
    /// A path in the file system.
    Path(PathBuf),
}

impl SocketAddress {
    /// Listens for connections of every user. Replaces a socket file that nothing listens on.
    pub async fn bind(&self) -> io::Result<UnixListener> {
        let Self::Path(path) = self else {
            return UnixListener::bind_addr(&self.resolve()?.into());
        };
        if is_stale_socket(path).await {
            fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, Permissions::from_mode(0o666))?;
        Ok(listener)
    }

    /// Connects to the socket.
    pub async fn connect(&self) -> io::Result<UnixStream> {
        UnixStream::connect_addr(&self.resolve()?.into()).await
    }

    fn resolve(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Abstract(name) => SocketAddr::from_abstract_name(name),
            Self::Path(path) => SocketAddr::from_pathname(path),
        }
    }
}

async fn is_stale_socket(path: &Path) -> bool {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    is_socket && UnixStream::connect(path).await.is_err_and(is_refused)
}

impl Default for SocketAddress {
    fn default() -> Self {
        Self::Abstract("skein".to_owned())
    }
}

impl FromStr for SocketAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.len() > MAX_ADDRESS_BYTES {
            return Err(format!(
                "a socket address has at most {MAX_ADDRESS_BYTES} bytes; choose a shorter one"
            ));
        }
        if text.is_empty() || text == "@" || text.contains('\0') {
            return Err("expected @NAME or a path, such as /run/skein/services.sock".to_owned());
        }
        Ok(match text.strip_prefix('@') {
            Some(name) => Self::Abstract(name.to_owned()),
            None => Self::Path(text.into()),
        })
    }
}

impl TryFrom<String> for SocketAddress {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<SocketAddress> for String {
    fn from(address: SocketAddress) -> Self {
        address.to_string()
    }
}

impl fmt::Display for SocketAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Abstract(name) => write!(f, "@{name}"),
            Self::Path(path) => path.display().fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_names_and_paths() {
        assert_eq!("@skein".parse(), Ok(SocketAddress::default()));
        for text in ["@a", "/run/a.sock", "a.sock"] {
            assert_eq!(text.parse::<SocketAddress>().unwrap().to_string(), text);
        }
        for bad in ["", "@", "a\0b", &"a".repeat(108)] {
            assert!(bad.parse::<SocketAddress>().is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn an_abstract_socket_is_bound_once() {
        let address = SocketAddress::Abstract(format!("skein-test-{}", std::process::id()));
        let _listener = address.bind().await.unwrap();
        address.connect().await.unwrap();
        assert!(address.bind().await.is_err());
    }

    #[tokio::test]
    async fn only_a_stale_socket_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let address = SocketAddress::Path(path.clone());
        let listener = address.bind().await.unwrap();
        assert!(address.bind().await.is_err());
        drop(listener);
        // A process that another test is starting may hold a copy of the listener for a moment.
        while address.connect().await.is_ok() {
            tokio::task::yield_now().await;
        }
        address.bind().await.unwrap();

        fs::remove_file(&path).unwrap();
        fs::write(&path, "data").unwrap();
        assert!(address.bind().await.is_err());
        assert_eq!(fs::read(&path).unwrap(), b"data");
    }
}
