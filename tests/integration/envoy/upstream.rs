//! An upstream that records every request and responds as the case specifies.

mod http2;

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use parking_lot::{Mutex, MutexGuard};
use sha1::{Digest as _, Sha1};
use socket2::SockRef;

use super::message::{Body, Head, Message, read_body, read_head};
use crate::harness::until;

/// What the upstream does with a request.
#[derive(Debug, Clone)]
pub(super) struct Script {
    /// Respond before reading the body.
    pub(super) early: bool,
    pub(super) response: Vec<u8>,
    pub(super) after: After,
}

impl Script {
    /// Fills in `sec-websocket-accept` (RFC 6455, 4.2.2).
    fn accept(&mut self, key: &str) {
        let index = self
            .response
            .windows(6)
            .position(|window| window == b"ACCEPT");
        if let Some(index) = index {
            let proof = Sha1::digest(format!("{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11"));
            self.response
                .splice(index..index + 6, BASE64_STANDARD.encode(proof).into_bytes());
        }
    }
}

/// What the upstream does after its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum After {
    /// Waits for the next request.
    Waits,
    /// Closes the connection.
    Closes,
    /// Resets the connection.
    Resets,
    /// Sends nothing more, even if the response is incomplete.
    Stalls,
    /// Echoes everything that it receives.
    Echoes,
}

#[derive(Default)]
struct Shared {
    recorded: Mutex<Recorded>,
}

#[derive(Default)]
struct Recorded {
    /// The number of the current case; late requests of earlier cases are ignored.
    case: usize,
    script: Option<Script>,
    seen: Vec<Message>,
    /// Requests that are still being received.
    open: usize,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Recorded> {
        self.recorded.lock()
    }
}

/// A running upstream, which lives until the process exits.
pub(super) struct Upstream {
    pub(super) address: SocketAddr,
    /// The HTTP/2 address.
    pub(super) http2: SocketAddr,
    shared: Arc<Shared>,
}

impl Upstream {
    pub(super) fn start(ip: IpAddr) -> Self {
        let listener = TcpListener::bind((ip, 0)).expect("a free port");
        let address = listener.local_addr().expect("bound");
        let shared = Arc::new(Shared::default());
        let serving = Arc::clone(&shared);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let shared = Arc::clone(&serving);
                std::thread::spawn(move || serve(stream, &shared));
            }
        });
        Self {
            address,
            http2: http2::start(ip, Arc::clone(&shared)),
            shared,
        }
    }

    /// Starts a new case: sets the script and clears the recorded requests.
    pub(super) fn expect(&self, script: &Script) {
        let mut noted = self.shared.lock();
        let case = noted.case + 1;
        *noted = Recorded {
            case,
            script: Some(script.clone()),
            ..Recorded::default()
        };
    }

    /// Waits until no request is in flight, and returns the recorded ones.
    pub(super) fn seen(&self) -> Vec<Message> {
        until("the upstream is done", || self.shared.lock().open == 0);
        self.shared.lock().seen.clone()
    }
}

/// Serves a connection until it ends.
fn serve(mut stream: TcpStream, shared: &Shared) {
    // An incomplete body counts as truncated after this timeout.
    let _ = stream.set_read_timeout(Some(Duration::from_secs(1)));
    let mut buffer = Vec::new();
    while let Some(head) = read_next_head(&mut stream, &mut buffer) {
        let (case, script) = {
            let mut noted = shared.lock();
            noted.open += 1;
            (noted.case, noted.script.clone())
        };
        let Some(mut script) = script else { return };
        if let Some(key) = head.value("sec-websocket-key") {
            script.accept(key);
        }
        if script.early {
            let _ = stream.write_all(&script.response);
        }
        let body = read_body(&mut stream, &mut buffer, &head, false);
        let is_cut = body.is_none();
        {
            let mut noted = shared.lock();
            if noted.case == case {
                noted.open -= 1;
                noted.seen.push(Message {
                    start: head.start,
                    fields: head.fields,
                    body: body.unwrap_or_else(|| Body {
                        framing: "cut",
                        ..Body::default()
                    }),
                });
            }
        }
        if is_cut || !script.early && stream.write_all(&script.response).is_err() {
            return;
        }
        match script.after {
            After::Waits => {}
            After::Closes => {
                let _ = stream.shutdown(Shutdown::Write);
                let _ = stream.read(&mut [0; 1024]);
                return;
            }
            After::Resets => {
                // Let the response arrive before the reset.
                std::thread::sleep(Duration::from_millis(50));
                let _ = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
                return;
            }
            After::Echoes => {
                let _ = stream.set_read_timeout(None);
                let _ = stream.write_all(&buffer);
                let _ = std::io::copy(&mut (&stream), &mut (&stream));
                return;
            }
            After::Stalls => {
                // Until the proxy gives up.
                let _ = stream.set_read_timeout(None);
                let _ = stream.read(&mut [0; 1024]);
                return;
            }
        }
    }
}

/// Reads the next request head, however long the connection is idle first.
fn read_next_head(stream: &mut TcpStream, buffer: &mut Vec<u8>) -> Option<Head> {
    while buffer.is_empty() {
        let mut first = [0];
        match stream.read(&mut first) {
            Ok(0) => return None,
            Ok(_) => buffer.push(first[0]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(_) => return None,
        }
    }
    read_head(stream, buffer)
}

/// Request headers that each proxy generates in its own way, and that are not compared.
const PROXY_HEADERS: &[&str] = &[
    "x-request-id",
    "x-envoy-expected-rq-timeout-ms",
    "x-envoy-external-address",
    "x-envoy-internal",
];

/// The WebSocket key that every case sends (RFC 6455, 1.3). Any other key was generated by a proxy.
const SOCKET_KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";

/// The client address that a proxy reports. For a local client, Envoy reports its own address.
pub(super) fn client_of(request: &Message) -> String {
    let mut fields = request.fields.iter();
    let found = fields.find(|(name, _)| name == "x-forwarded-for");
    found.expect("both proxies set x-forwarded-for").1.clone()
}

/// Formats requests for comparison, one line each, with the client address masked. Truncated
/// requests are omitted: whether their head was forwarded before the body failed is a race.
pub(super) fn transcript(requests: &[Message], client: &str) -> Vec<String> {
    let whole = requests.iter().filter(|it| it.body.framing != "cut");
    let lines = whole.map(|request| {
        let mut fields: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, value) in &request.fields {
            let is_made = name == "sec-websocket-key" && value != SOCKET_KEY;
            let value = if is_made { "made" } else { value };
            if !PROXY_HEADERS.contains(&&**name) {
                fields.entry(name).or_default().push(value);
            }
        }
        let line = format!("{} {fields:?} {}", request.start, request.body);
        line.replace(client, "CLIENT")
            .replace(",CLIENT", ", CLIENT")
    });
    lines.collect()
}
