//! Instances and callers of services, under real `skein run` processes.
//!
//! The servers and clients themselves run in the test's process, so they need no other program.

use std::io::{BufRead, BufReader, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use socket2::{Domain, Socket, Type};

use super::http::{Connection, Response};
use super::mesh::Mesh;
use super::node::Node;
use super::{WAIT_TIMEOUT, skein, until, until_some};

const PROXY_PORT: u16 = 949;
const UNPRIVILEGED_PROXY_PORT: u16 = 7949;

/// A `skein run` whose command only waits. It is killed when this is dropped.
pub(crate) struct Run(Child);

/// A connection that the node attributes to a service.
pub(crate) struct Caller {
    /// The connected socket, with a read timeout.
    pub(crate) stream: TcpStream,
    _run: Run,
}

impl Mesh {
    /// Waits until every running node sees exactly `count` healthy instances of `service`, which is
    /// `NAME` or `NAMESPACE/NAME`.
    pub(crate) fn wait_instances(&self, service: &str, count: u8) {
        let (namespace, name) = service.split_once('/').unwrap_or(("default", service));
        let metric = format!("cluster_membership_healthy{{cluster=\"{namespace}/service:{name}\"");
        until(&format!("{service} has {count} healthy instances"), || {
            self.running()
                .all(|node| node.metric(&metric) == f64::from(count))
        });
    }
}

impl Node {
    /// The address of the HTTP proxy for calls to services.
    pub(crate) fn service_proxy(&self) -> SocketAddr {
        let (network, _) = self.flag("--service-range").split_once('/').expect("CIDR");
        let network: Ipv4Addr = network.parse().expect("an address");
        // The node has this process's privileges, and nothing listens on the network address.
        let port = match TcpListener::bind((network, PROXY_PORT)) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => UNPRIVILEGED_PROXY_PORT,
            _ => PROXY_PORT,
        };
        (Ipv4Addr::from_bits(network.to_bits() + 1), port).into()
    }

    /// The address of its DNS server.
    pub(crate) fn service_dns(&self) -> SocketAddr {
        self.flag("--service-dns").parse().expect("an address")
    }

    /// The socket that `skein run` connects to.
    pub(crate) fn service_socket(&self) -> &str {
        self.flag("--service-socket")
    }

    /// A command for `skein run` with these arguments, on this node.
    pub(crate) fn run(&self, arguments: &[&str]) -> Command {
        let mut command = skein::command();
        command.env("SKEIN_SERVICE_SOCKET", self.service_socket());
        command.arg("run").args(arguments);
        command
    }

    /// Runs an instance of `service` for a server of the test that listens on `port` of 127.0.0.1.
    /// [`Mesh::wait_instances`] waits until callers know it.
    #[track_caller]
    pub(crate) fn instance(&self, service: &str, port: u16, flags: &[&str]) -> Run {
        let port = port.to_string();
        Run::start(self.run(&[&[service, "--port", &port, "--any-process"], flags].concat()))
    }

    /// Connects to `address` as the service `caller`.
    #[track_caller]
    pub(crate) fn connect_as(&self, caller: &str, address: SocketAddr) -> Caller {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        // The node attributes a socket to the command that holds it.
        let mut command = self.run(&[caller, "--settings-env=*"]);
        command.stdout(OwnedFd::from(socket.try_clone().expect("a copy")));
        let run = Run::start(command);
        socket.connect(&address.into()).expect("the node accepts");
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
        Caller {
            stream: socket.into(),
            _run: run,
        }
    }

    /// Sends one request for `url` through the HTTP proxy, as the service `caller`.
    #[track_caller]
    pub(crate) fn call(&self, caller: &str, method: &str, url: &str) -> Response {
        self.connect_as(caller, self.service_proxy())
            .request(method, url, &[])
    }

    /// Repeats `GET url` as the service `caller` until the response has `status`.
    #[track_caller]
    pub(crate) fn call_until(&self, caller: &str, url: &str, status: u16) -> Response {
        until_some(&format!("{caller} gets {status} from {url}"), || {
            Some(self.call(caller, "GET", url)).filter(|response| response.status == status)
        })
    }
}

impl Run {
    /// Starts `skein run`, and waits until it has started its command.
    #[track_caller]
    pub(crate) fn start(mut command: Command) -> Self {
        // The command exits when its input closes, so a killed test leaves no processes.
        command.args(["--", "sh", "-c", "echo started >&2; read line"]);
        let spawned = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut run = Self(spawned.expect("skein runs"));
        let stderr = BufReader::new(run.0.stderr.take().expect("piped"));
        let (mut lines, mut before) = (stderr.lines().map_while(Result::ok), Vec::new());
        while let Some(line) = lines.next() {
            if line == "started" {
                std::thread::spawn(move || lines.for_each(drop));
                return run;
            }
            before.push(line);
        }
        panic!("`skein run` did not start its command: {before:?}");
    }

    /// Sends SIGTERM, and waits until the instance has drained and the command has exited.
    pub(crate) fn stop(&mut self) -> ExitStatus {
        kill_process(Pid::from_child(&self.0), Signal::TERM).expect("signalled");
        until_some("`skein run` exits", || self.0.try_wait().expect("a status"))
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        // It may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Caller {
    /// The connection, for HTTP/1.1 requests.
    pub(crate) fn http(&self) -> Connection {
        Connection::over(self.stream.try_clone().expect("a copy")).expect("a connection")
    }

    /// Sends a request for the absolute `url`, with more header lines, and keeps the connection.
    #[track_caller]
    pub(crate) fn request(&self, method: &str, url: &str, headers: &[&str]) -> Response {
        let host = url.split('/').nth(2).expect("an absolute URL");
        let headers = headers.iter().flat_map(|line| [*line, "\r\n"]);
        let headers: String = headers.collect();
        let head = format!("{method} {url} HTTP/1.1\r\nhost: {host}\r\n{headers}\r\n");
        let mut connection = self.http();
        connection.send(head.as_bytes()).expect("sent");
        connection.read_response().expect("a response")
    }
}
