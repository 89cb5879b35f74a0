//! Outgoing connections to a node's ports, plaintext or TLS.
//!
//! TLS errors are rewritten to name their likely cause. The caller sets the timeout. Plaintext
//! passes through unchanged, except that the first received byte is checked for a TLS alert.

use std::fmt;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower_service::Service;

use crate::clock::now;
use crate::load::material::{Material, system_roots};
use crate::load::pem_contents::Purpose;
use crate::mesh::credentials::{Anchor, MESH_SERVER_NAME, MeshCredentials};
use crate::mesh::peer::{KeyHash, ServerCheck};
use crate::port::credentials::{Credentials, client_config};
use crate::port::dial_error::DialTarget;
use crate::provider::sha256;
use crate::source::{Contents, LoadError, TlsFiles, system_cas};

/// The type of an alert record (RFC 8446, 5.1).
const ALERT: u8 = 0x15;
/// Maximum number of peers whose last error is remembered, to log each only once. At the limit the
/// list is cleared.
const LOGGED_ERRORS_MAX: usize = 64;

/// Opens connections. Clones share their settings.
#[derive(Debug, Clone)]
pub struct Dialer {
    mode: Mode,
    ca_setting: &'static str,
    cert_setting: &'static str,
    /// The last error logged for each peer.
    logged: Option<Arc<Mutex<Vec<LoggedError>>>>,
    fallback: Option<Arc<Fallback>>,
}

/// A peer's authority and the error message.
type LoggedError = (String, String);

#[derive(Clone)]
enum Mode {
    Plain,
    /// With the keys of the CAs, unless they are the system's.
    Fixed(Arc<ClientConfig>, Arc<[KeyHash]>),
    Reloading(Arc<Credentials>),
    Mesh(Arc<MeshCredentials>, ServerCheck),
    Enrollment(Arc<ClientConfig>),
}

impl fmt::Debug for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Plain => "Plain",
            Self::Fixed(..) => "Fixed",
            Self::Reloading(_) => "Reloading",
            Self::Mesh(..) => "Mesh",
            Self::Enrollment(_) => "Enrollment",
        })
    }
}

/// The dialer to use after a failed handshake.
struct Fallback {
    dialer: Dialer,
    is_allowed: Box<dyn Fn() -> bool + Send + Sync>,
}

impl fmt::Debug for Fallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.dialer.fmt(f)
    }
}

impl Dialer {
    /// Opens plaintext connections.
    pub fn plain() -> Self {
        Self {
            mode: Mode::Plain,
            ca_setting: "--cacert",
            cert_setting: "--cert and --key",
            logged: None,
            fallback: None,
        }
    }

    /// Opens TLS connections with these files. Without a trusted CA it uses the system's bundle, or
    /// the file that `SSL_CERT_FILE` names.
    ///
    /// # Errors
    /// [`LoadError`] names the file, the cause and the remedy.
    pub fn tls(mut files: TlsFiles) -> Result<Self, LoadError> {
        let is_system = files.trusted_ca.is_none();
        let ca = files
            .trusted_ca
            .get_or_insert_with(|| system_cas("--cacert"));
        let ca = ca.clone();
        let contents = Contents::read(&files)?;
        let (material, roots) = if is_system {
            let identity = TlsFiles {
                trusted_ca: None,
                ..files.clone()
            };
            let material = Material::load(&identity, &contents, &[], now())?;
            let read = contents.trusted_ca.as_deref().unwrap_or_default();
            (material, system_roots(&ca, read)?)
        } else {
            let material = Material::load(&files, &contents, &[Purpose::Servers], now())?;
            let roots = material
                .roots
                .clone()
                .unwrap_or_else(|| RootCertStore::empty().into());
            (material, roots)
        };
        let own = roots.roots.iter().filter(|_| !is_system);
        let keys = own.map(|it| sha256(&*it.subject_public_key_info)).collect();
        let config = client_config(roots, material.identity.as_ref());
        Ok(Self {
            mode: Mode::Fixed(Arc::new(config), keys),
            ..Self::plain()
        })
    }

    /// Connects to the peer ports of other nodes, using whichever `credentials` are active at the
    /// time. A TLS failure is logged once per peer.
    pub fn peers(credentials: Arc<Credentials>) -> Self {
        let ca = credentials.files().trusted_ca.as_ref();
        let identity = credentials.files().identity.as_ref();
        Self {
            ca_setting: ca.map_or("", |file| file.setting),
            cert_setting: identity.map_or("", |(certificate, _)| certificate.setting),
            mode: Mode::Reloading(credentials),
            logged: Some(Arc::default()),
            fallback: None,
        }
    }

    /// Connects to the servers of a mesh with the built-in CA, using whichever `credentials` are
    /// active at the time. A server must have a valid certificate that `check` accepts.
    pub fn mesh(credentials: Arc<MeshCredentials>, check: ServerCheck) -> Self {
        Self {
            mode: Mode::Mesh(credentials, check),
            ..Self::plain()
        }
    }

    /// Connects to the servers of a mesh in order to get a certificate, and so presents none. The
    /// dates of the server's certificate are left to `check`, which can then report a wrong clock.
    ///
    /// # Errors
    /// [`LoadError`] if the roots of `anchor` are malformed.
    pub fn enrollment(anchor: Anchor, check: ServerCheck) -> Result<Self, LoadError> {
        Ok(Self {
            mode: Mode::Enrollment(Arc::new(anchor.client_config(check)?)),
            ..Self::plain()
        })
    }

    /// Logs a TLS failure once per peer.
    #[must_use]
    pub fn logging_failures(self) -> Self {
        Self {
            logged: Some(Arc::default()),
            ..self
        }
    }

    /// After a failed handshake, connects again with `dialer` if `is_allowed` returns true. Until
    /// it returns false, connections are only as secure as those of `dialer`.
    #[must_use]
    pub fn with_fallback(
        self,
        dialer: Self,
        is_allowed: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        let is_allowed = Box::new(is_allowed);
        Self {
            fallback: Some(Arc::new(Fallback { dialer, is_allowed })),
            ..self
        }
    }

    /// Whether it uses TLS.
    pub fn is_tls(&self) -> bool {
        !matches!(self.mode, Mode::Plain)
    }

    /// Digests of the keys in the CA file that was passed to [`Dialer::tls`], if there was one.
    #[doc(hidden)]
    pub fn ca_keys(&self) -> &[KeyHash] {
        match &self.mode {
            Mode::Fixed(_, keys) => keys,
            _ => &[],
        }
    }

    fn config(&self) -> Option<Arc<ClientConfig>> {
        match &self.mode {
            Mode::Plain => None,
            Mode::Fixed(config, _) | Mode::Enrollment(config) => Some(Arc::clone(config)),
            Mode::Mesh(mesh, check) => Some(Arc::new(mesh.client_config(Arc::clone(check)))),
            Mode::Reloading(credentials) => credentials.client(),
        }
    }

    /// Opens a connection to the host and port of `uri`.
    ///
    /// # Errors
    /// I/O errors, and TLS errors with their likely cause.
    pub async fn dial(self, uri: Uri) -> io::Result<ClientStream> {
        let malformed = || {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "the URI lacks a host or a port",
            )
        };
        let host = uri.host().ok_or_else(malformed)?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let port = uri.port_u16().ok_or_else(malformed)?;
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        if let Some(machine) = host::simulated() {
            let stream = machine.connect(authority).await?;
            return Ok(ClientStream(
                State::Simulated(stream),
                self.target(authority),
                None,
            ));
        }
        let mut stream = TcpStream::connect((host, port)).await?;
        let mut dialer = self;
        if let Some(fallback) = dialer.fallback.take().filter(|it| (it.is_allowed)()) {
            // This failure is expected.
            dialer.logged = None;
            if let Ok(stream) = Box::pin(dialer.open(stream, host, authority)).await {
                return Ok(stream);
            }
            stream = TcpStream::connect((host, port)).await?;
            dialer = fallback.dialer.clone();
        }
        dialer.open(stream, host, authority).await
    }

    /// Makes the handshake on a socket that the caller has connected. Uses no fallback.
    ///
    /// # Errors
    /// Those of [`Self::dial`].
    pub async fn open(
        self,
        stream: TcpStream,
        host: &str,
        authority: &str,
    ) -> io::Result<ClientStream> {
        stream.set_nodelay(true)?;
        let target = self.target(authority);
        let Some(config) = self.config() else {
            let has_read = false;
            return Ok(ClientStream(
                State::Plain { stream, has_read },
                target,
                None,
            ));
        };
        let name = ServerName::try_from(
            if target.is_mesh {
                MESH_SERVER_NAME
            } else {
                host
            }
            .to_owned(),
        );
        let name = name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        match TlsConnector::from(config).connect(name, stream).await {
            Ok(stream) => Ok(ClientStream(
                State::Tls(Box::new(stream)),
                target,
                Some(self),
            )),
            Err(error) => {
                let error = target.explain(error);
                self.log_once(&target.authority, &error);
                Err(error)
            }
        }
    }

    fn target(&self, authority: &str) -> DialTarget {
        DialTarget {
            authority: authority.to_owned(),
            ca_setting: self.ca_setting,
            cert_setting: self.cert_setting,
            is_mesh: matches!(self.mode, Mode::Mesh(..) | Mode::Enrollment(_)),
        }
    }

    fn log_once(&self, authority: &str, error: &io::Error) {
        let Some(logged) = &self.logged else { return };
        let text = error.to_string();
        let mut logged = logged.lock();
        let known = logged.iter().position(|(of, _)| of == authority);
        if known.is_some_and(|at| logged[at].1 == text) {
            return;
        }
        tracing::warn!(peer = authority, error = %text, "the TLS connection to a peer failed");
        if let Some(at) = known {
            logged.swap_remove(at);
        }
        if logged.len() >= LOGGED_ERRORS_MAX {
            logged.clear();
        }
        logged.push((authority.to_owned(), text));
    }

    fn clear_logged(&self, authority: &str) {
        if let Some(logged) = &self.logged {
            let mut logged = logged.lock();
            logged.retain(|(of, _)| of != authority);
        }
    }
}

/// Makes the dialer a connector for `tonic` and `hyper`.
impl Service<Uri> for Dialer {
    type Response = TokioIo<ClientStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let dialer = self.clone();
        Box::pin(async move { dialer.dial(uri).await.map(TokioIo::new) })
    }
}

/// An outgoing connection. It keeps its dialer, for error logging, until the first successful read.
pub struct ClientStream(State, DialTarget, Option<Dialer>);

enum State {
    Plain { stream: TcpStream, has_read: bool },
    Tls(Box<TlsStream<TcpStream>>),
    Simulated(Box<dyn host::SimulatedStream>),
}

impl ClientStream {
    /// Adds the likely cause to an error, and logs it.
    fn explain(&mut self, error: io::Error) -> io::Error {
        let is_established = self.2.is_none();
        if is_established && error.kind() == io::ErrorKind::UnexpectedEof {
            return io::Error::new(error.kind(), "the server closed the connection");
        }
        let error = self.1.explain(error);
        if let Some(dialer) = self.2.take() {
            dialer.log_once(&self.1.authority, &error);
        }
        error
    }

    /// Returns the alert if the server rejected the handshake before sending any data. A client
    /// that keeps writing may otherwise see only its write fail.
    fn pending_alert(&mut self, context: &mut Context<'_>) -> Option<io::Error> {
        self.2.as_ref()?;
        let State::Tls(stream) = &mut self.0 else {
            return None;
        };
        let mut scratch = [0; 1];
        let mut read = ReadBuf::new(&mut scratch);
        match Pin::new(stream).poll_read(context, &mut read) {
            Poll::Ready(Err(error)) => Some(error),
            _ => None,
        }
    }

    fn map_write_error<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let error = match result {
            Poll::Ready(Err(error)) => error,
            other => return other,
        };
        let error = self.pending_alert(context).unwrap_or(error);
        Poll::Ready(Err(self.explain(error)))
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let before = buffer.filled().len();
        match &mut this.0 {
            State::Plain {
                stream,
                has_read: was_heard,
            } => {
                let result = ready!(Pin::new(stream).poll_read(context, buffer));
                let is_first = !std::mem::replace(was_heard, true);
                if is_first && buffer.filled().get(before) == Some(&ALERT) {
                    return Poll::Ready(Err(this.1.unexpected_tls()));
                }
                Poll::Ready(result)
            }
            State::Simulated(stream) => Pin::new(stream).poll_read(context, buffer),
            State::Tls(stream) => match ready!(Pin::new(stream).poll_read(context, buffer)) {
                Ok(()) => {
                    if let Some(dialer) = this.2.take() {
                        dialer.clear_logged(&this.1.authority);
                    }
                    Poll::Ready(Ok(()))
                }
                Err(error) => Poll::Ready(Err(this.explain(error))),
            },
        }
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = match &mut self.0 {
            State::Plain { stream, .. } => return Pin::new(stream).poll_write(context, bytes),
            State::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
            State::Simulated(stream) => Pin::new(stream).poll_write(context, bytes),
        };
        self.map_write_error(context, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = match &mut self.0 {
            State::Plain { stream, .. } => {
                return Pin::new(stream).poll_write_vectored(context, slices);
            }
            State::Tls(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            State::Simulated(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        };
        self.map_write_error(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = match &mut self.0 {
            State::Plain { stream, .. } => return Pin::new(stream).poll_flush(context),
            State::Tls(stream) => Pin::new(stream).poll_flush(context),
            State::Simulated(stream) => Pin::new(stream).poll_flush(context),
        };
        self.map_write_error(context, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            State::Plain { stream, .. } => Pin::new(stream).poll_shutdown(context),
            State::Tls(stream) => Pin::new(stream).poll_shutdown(context),
            State::Simulated(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
