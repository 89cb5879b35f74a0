//! An upstream that responds with its name, and can be stopped and restarted.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;

use parking_lot::{Mutex, MutexGuard};

/// A running HTTP/1.1 upstream with keep-alive and a `/healthz` path.
pub(crate) struct Upstream {
    /// The listen address.
    pub(crate) address: SocketAddr,
    name: String,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    requests: AtomicUsize,
    connections: AtomicUsize,
    sick: AtomicBool,
    /// Open connections by sequence number.
    open: Mutex<BTreeMap<usize, TcpStream>>,
}

impl Shared {
    fn open(&self) -> MutexGuard<'_, BTreeMap<usize, TcpStream>> {
        self.open.lock()
    }
}

impl Upstream {
    /// A config that routes everything on port 8080 to this upstream.
    pub(crate) fn config(&self) -> String {
        format!(
            "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
             kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes: [{{ to: all }}]\n---\n\
             kind: Cluster\nname: all\nendpoints: [\"{}\"]\n",
            self.address
        )
    }

    /// Starts an upstream named `name` on `address`; port 0 picks a free port.
    pub(crate) fn start(name: &str, address: impl Into<SocketAddr>) -> Self {
        let listener = TcpListener::bind(address.into()).expect("the upstream's address is free");
        let address = listener.local_addr().expect("bound");
        let shared = Arc::new(Shared::default());
        let thread = std::thread::spawn({
            let (shared, name) = (Arc::clone(&shared), name.to_owned());
            move || accept(&listener, &shared, &name)
        });
        Self {
            address,
            name: name.to_owned(),
            shared,
            thread: Some(thread),
        }
    }

    /// Requests served so far, excluding health checks.
    pub(crate) fn requests(&self) -> usize {
        self.shared.requests.load(Ordering::Relaxed)
    }

    /// Connections accepted so far, including health checks.
    pub(crate) fn connections(&self) -> usize {
        self.shared.connections.load(Ordering::Relaxed)
    }

    /// Makes health checks fail with 503, while other requests still succeed.
    pub(crate) fn fail_health_checks(&self) {
        self.shared.sick.store(true, Ordering::Relaxed);
    }

    /// Closes the listener and all connections.
    pub(crate) fn die(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        // Wakes the accept.
        let _ = TcpStream::connect(self.address);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the upstream ends");
        }
        for stream in self.shared.open().values() {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Listens again at the same address.
    pub(crate) fn revive(&mut self) {
        *self = Self::start(&self.name.clone(), self.address);
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        if self.thread.is_some() {
            self.die();
        }
    }
}

fn accept(listener: &TcpListener, shared: &Arc<Shared>, name: &str) {
    for stream in listener.incoming() {
        if shared.stop.load(Ordering::Relaxed) {
            return;
        }
        let Ok(stream) = stream else { continue };
        let number = shared.connections.fetch_add(1, Ordering::Relaxed);
        let (shared, name) = (Arc::clone(shared), name.to_owned());
        if let Ok(copy) = stream.try_clone() {
            shared.open().insert(number, copy);
        }
        std::thread::spawn(move || {
            serve(stream, &shared, &name);
            shared.open().remove(&number);
        });
    }
}

fn serve(mut stream: TcpStream, shared: &Shared, name: &str) {
    let Ok(copy) = stream.try_clone() else { return };
    let mut reader = BufReader::new(copy);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            match reader.read_line(&mut head) {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
        }
        let length = head.lines().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case("content-length")
                .then(|| value.trim().parse::<u64>().ok())?
        });
        let mut body = Vec::new();
        if reader
            .by_ref()
            .take(length.unwrap_or(0))
            .read_to_end(&mut body)
            .is_err()
        {
            return;
        }
        let path = head.split(' ').nth(1).unwrap_or("/");
        let is_probe = path == "/healthz";
        if !is_probe {
            shared.requests.fetch_add(1, Ordering::Relaxed);
        }
        let status = match is_probe && shared.sick.load(Ordering::Relaxed) {
            true => "503 Service Unavailable",
            false => "200 OK",
        };
        let text = format!("{name} {path} {}\n", body.len());
        let response = format!(
            "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{text}",
            text.len()
        );
        if stream.write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}
