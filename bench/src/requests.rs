//! HTTP/1.1 latency at a fixed request rate. A request that is delayed by a slow previous response
//! is measured from when it was due, which avoids coordinated omission.
//!
//! One thread does everything and rarely sleeps. With a thread per connection, the kernel would
//! charge each wake-up to the proxy, adding a tenth to its cost per request.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, epoll};
use serde_json::{Value, json};

use crate::origin::Origin;
use crate::stats::Durations;

/// The measurement fails if the last responses take longer than this.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// HOST:PORT
    #[arg(long)]
    endpoint: String,
    /// The Host header [default: the endpoint]
    #[arg(long)]
    host: Option<String>,
    #[arg(long, default_value = "/")]
    path: String,
    #[arg(long, default_value_t = 16)]
    connections: u32,
    /// Also serve as the proxy's upstream, on this HOST:PORT
    #[arg(long)]
    origin: Option<String>,
    /// Requests per second, over all connections
    #[arg(long)]
    rate: f64,
    /// Measured time, after a warm-up of a tenth of it
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
}

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<Value> {
    anyhow::ensure!(
        arguments.connections > 0,
        "--connections must be at least 1"
    );
    // By default the kernel may wake a thread up to 50 µs late.
    rustix::thread::set_current_timer_slack(NonZeroU64::new(1))?;
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let listen = |address: &String| Origin::listen(address, &poll, arguments.connections.into());
    let mut origin = arguments.origin.as_ref().map(listen).transpose()?;
    let host = arguments.host.as_ref().unwrap_or(&arguments.endpoint);
    let request = format!("GET {} HTTP/1.1\r\nhost: {host}\r\n\r\n", arguments.path);
    let mut connections = open_all(arguments, &poll, request.as_bytes())?;
    let started = Instant::now() + Duration::from_millis(100);
    let due = |number: u32| started + Duration::from_secs_f64(f64::from(number) / arguments.rate);
    let measured_from = started + Duration::from_secs_f64(arguments.seconds / 10.0);
    let total = (arguments.rate * arguments.seconds * 1.1) as u32;

    let mut durations = Durations::default();
    let mut ready = Vec::with_capacity(connections.len());
    let (mut sent, mut completed) = (0, 0);
    while completed < total + arguments.connections {
        let now = Instant::now();
        while sent < total && due(sent) <= now {
            let connection = &mut connections[(sent % arguments.connections) as usize];
            if let Some(sent_at) = connection.sent_at {
                // If the generator sent the previous request late, do not charge that to this one.
                connection.overdue.push_back(due(sent).max(sent_at));
            } else {
                // Measured from now: a late wake-up is the generator's delay, not the proxy's.
                connection.send(request.as_bytes(), now)?;
            }
            sent += 1;
        }
        let next = if sent < total {
            due(sent)
        } else {
            now + TIMEOUT
        };
        let pause = Timespec::try_from(next.saturating_duration_since(Instant::now()))?;
        ready.clear();
        // `epoll_wait` would round the pause up to a millisecond.
        if rustix::event::poll(&mut [PollFd::new(&poll, PollFlags::IN)], Some(&pause))? > 0 {
            epoll::wait(
                &poll,
                spare_capacity(&mut ready),
                Some(&Timespec::default()),
            )?;
        }
        anyhow::ensure!(
            sent < total || !ready.is_empty(),
            "no response within {TIMEOUT:?}"
        );
        for event in &ready {
            if let Some(origin) = &mut origin
                && origin.handle(event.data.u64(), &poll)?
            {
                continue;
            }
            let connection = &mut connections[event.data.u64() as usize];
            let Some(sent_at) = connection.receive()? else {
                continue;
            };
            completed += 1;
            if sent_at >= measured_from {
                durations.add(sent_at.elapsed());
            }
            if let Some(due) = connection.overdue.pop_front() {
                connection.send(request.as_bytes(), due)?;
            }
        }
    }
    let requests = durations.len();
    let mut results = durations.percentiles();
    results["requests"] = json!(requests);
    Ok(results)
}

/// Opens the connections and sends one unmeasured request on all of them at once. Otherwise the
/// first stall would include the time that the proxy needs to open upstream connections.
fn open_all(
    arguments: &Arguments,
    poll: &OwnedFd,
    request: &[u8],
) -> anyhow::Result<Vec<Connection>> {
    let open = |index: u32| {
        let mut connection = Connection::open(&arguments.endpoint)?;
        let data = epoll::EventData::new_u64(index.into());
        epoll::add(poll, &connection.stream, data, epoll::EventFlags::IN)?;
        connection.send(request, Instant::now())?;
        Ok(connection)
    };
    (0..arguments.connections).map(open).collect()
}

struct Connection {
    stream: TcpStream,
    /// The start time of the request in flight, if any.
    sent_at: Option<Instant>,
    /// The due times of the requests queued behind it.
    overdue: VecDeque<Instant>,
    buffer: Vec<u8>,
}

impl Connection {
    fn open(endpoint: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(endpoint)?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream,
            sent_at: None,
            overdue: VecDeque::new(),
            buffer: Vec::with_capacity(1024),
        })
    }

    fn send(&mut self, request: &[u8], from: Instant) -> anyhow::Result<()> {
        self.sent_at = Some(from);
        // An idle socket always has buffer space for one small request.
        self.stream
            .write_all(request)
            .context("failed to send a request")
    }

    /// Reads more of the response, which must be a 200 with a `content-length`. Returns the
    /// request's start time once it is complete.
    fn receive(&mut self) -> anyhow::Result<Option<Instant>> {
        let mut chunk = [0; 4096];
        let read = self.stream.read(&mut chunk)?;
        anyhow::ensure!(read > 0, "the connection was closed");
        self.buffer.extend_from_slice(&chunk[..read]);
        let mut fields = [httparse::EMPTY_HEADER; 32];
        let mut head = httparse::Response::new(&mut fields);
        let httparse::Status::Complete(head_bytes) = head.parse(&self.buffer)? else {
            return Ok(None);
        };
        anyhow::ensure!(head.code == Some(200), "unexpected status {:?}", head.code);
        let length = head
            .headers
            .iter()
            .find(|field| field.name.eq_ignore_ascii_case("content-length"))
            .context("the response has no content-length")?;
        let length: usize = std::str::from_utf8(length.value)?.parse()?;
        if self.buffer.len() < head_bytes + length {
            return Ok(None);
        }
        self.buffer.clear();
        Ok(self.sent_at.take())
    }
}
