//! An HTTP/2 client that sends the exact frames of a case (RFC 9113, 4 and 6) and records the
//! responses.

mod cases;
mod errors;
mod floods;
mod hpack;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use super::client::PROXY_HEADERS;
use super::upstream::Script;

pub(super) use cases::all;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PUSH_PROMISE: u8 = 5;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITIZED: u8 = 32;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// After this long without data, no more is expected.
const SILENCE: Duration = Duration::from_millis(1500);
/// How long to wait in cases that expect no response.
const BRIEF: Duration = Duration::from_millis(250);

/// One connection.
#[derive(Debug, Clone)]
pub(super) struct Case {
    pub(super) name: String,
    /// The bytes to send after the preface and settings, with a pause after each part.
    parts: Vec<Vec<u8>>,
    pub(super) script: Script,
    /// The number of streams that are expected to end.
    ends: usize,
    /// Bytes to send instead of the preface and settings.
    opening: Option<Vec<u8>>,
    /// Record only whether the connection survives; everything else depends on timing.
    is_flood: bool,
}

impl Case {
    /// Whether what reaches the upstream depends on timing.
    pub(super) fn is_nondeterministic(&self) -> bool {
        self.is_flood
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("short").to_be_bytes();
    let mut frame = length[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend_from_slice(payload);
    frame
}

/// The frames received on one stream.
#[derive(Debug, Default)]
struct Stream {
    /// Header lists in order; the last one may be trailers.
    lists: Vec<String>,
    is_from_upstream: bool,
    data: Vec<u8>,
    end: Option<&'static str>,
}

struct Connection {
    socket: TcpStream,
    reader: hpack::Reader,
    streams: BTreeMap<u32, Stream>,
    /// A header block that awaits its CONTINUATION frames.
    list: Vec<u8>,
    /// Set by a GOAWAY: whether it had an error code.
    goaway: Option<bool>,
    pongs: usize,
}

/// Runs a case. Returns one line per stream, and one for the state of the connection.
pub(super) fn play(proxy: SocketAddr, case: &Case) -> Vec<String> {
    let socket = TcpStream::connect(proxy).expect("the proxy listens");
    socket.set_nodelay(true).expect("a socket");
    let limit = Some(Duration::from_secs(5));
    socket.set_write_timeout(limit).expect("a socket");
    let mut connection = Connection {
        socket,
        reader: hpack::Reader::default(),
        streams: BTreeMap::new(),
        list: Vec::new(),
        goaway: None,
        pongs: 0,
    };
    let settings = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    connection.send(case.opening.as_ref().unwrap_or(&settings));
    for part in &case.parts {
        connection.send(part);
        if case.parts.len() > 1 {
            std::thread::sleep(Duration::from_millis(40));
        }
    }
    let ended = |it: &Connection| it.streams.values().filter(|it| it.end.is_some()).count();
    let timeout = if case.ends == 0 { BRIEF } else { SILENCE };
    let mut open = connection.read_until(timeout, |it| ended(it) >= case.ends.max(1));
    if open {
        let pongs = connection.pongs;
        connection.send(&frame(PING, 0, 0, b"are you?"));
        open = connection.read_until(SILENCE, |it| it.pongs > pongs);
    }
    connection.transcript(open && connection.goaway.is_none(), case.is_flood)
}

impl Connection {
    fn send(&mut self, bytes: &[u8]) {
        // A proxy may close the connection before everything is sent.
        let _ = self.socket.write_all(bytes);
    }

    /// Reads until `holds` is true or the timeout expires. Returns whether the connection is open.
    fn read_until(&mut self, silence: Duration, holds: impl Fn(&Self) -> bool) -> bool {
        let limit = Instant::now() + silence;
        while !holds(self) {
            let left = limit.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return true;
            }
            self.socket.set_read_timeout(Some(left)).expect("not zero");
            let mut head = [0; 9];
            match self.socket.read_exact(&mut head) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return true,
                Err(_) => return false,
            }
            let [a, b, c, kind, flags, stream @ ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            let _ = self.socket.set_read_timeout(Some(SILENCE));
            if self.socket.read_exact(&mut payload).is_err() {
                return false;
            }
            self.take(kind, flags, u32::from_be_bytes(stream), &payload);
        }
        true
    }

    fn take(&mut self, kind: u8, flags: u8, id: u32, payload: &[u8]) {
        match kind {
            SETTINGS if flags & ACK == 0 => self.send(&frame(SETTINGS, ACK, 0, &[])),
            PING if flags & ACK == 0 => self.send(&frame(PING, ACK, 0, payload)),
            PING => self.pongs += usize::from(payload == b"are you?"),
            GOAWAY => self.goaway = payload.get(4..8).map(|code| code != [0; 4]),
            RST_STREAM => {
                let stream = self.streams.entry(id).or_default();
                stream.end.get_or_insert("reset");
            }
            DATA => {
                let stream = self.streams.entry(id).or_default();
                stream.data.extend_from_slice(payload);
                if !payload.is_empty() {
                    let grow = u32::try_from(payload.len()).expect("short").to_be_bytes();
                    self.send(&frame(WINDOW_UPDATE, 0, id, &grow));
                    self.send(&frame(WINDOW_UPDATE, 0, 0, &grow));
                }
            }
            HEADERS | CONTINUATION => {
                self.list.extend_from_slice(payload);
                if flags & END_HEADERS != 0 {
                    let list = std::mem::take(&mut self.list);
                    let fields = self.reader.read(&list).expect("a valid HPACK block");
                    self.streams.entry(id).or_default().on_headers(&fields);
                }
            }
            _ => {}
        }
        if matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
            let stream = self.streams.entry(id).or_default();
            stream.end.get_or_insert("whole");
        }
    }

    fn transcript(&self, is_open: bool, is_flood: bool) -> Vec<String> {
        // Error codes are not compared, nor whether a GOAWAY precedes the close.
        let ending = match self.goaway {
            _ if is_open => "goes on",
            Some(false) if !is_flood => "goodbye",
            _ => "ended",
        };
        let ending = ending.to_owned();
        if is_flood {
            return vec![ending];
        }
        let streams = self.streams.iter();
        let mut lines: Vec<String> = streams
            .map(|(id, it)| format!("{id}: {}", it.describe()))
            .collect();
        lines.push(ending);
        lines
    }
}

impl Stream {
    fn on_headers(&mut self, fields: &[(String, String)]) {
        let status = fields.iter().find(|(name, _)| name == ":status");
        let status = status.map_or("trailers", |(_, status)| status);
        self.is_from_upstream |= fields.iter().any(|(name, _)| name == "x-upstream");
        let mut headers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, value) in fields {
            if !PROXY_HEADERS.contains(&&**name) && name != ":status" {
                headers.entry(name).or_default().push(value);
            }
        }
        let is_final = status.len() == 3 && !status.starts_with('1');
        self.lists.push(if is_final && !self.is_from_upstream {
            // For local replies, only the status is compared.
            format!("own {status}")
        } else {
            format!("{status} {headers:?}")
        });
    }

    fn describe(&self) -> String {
        let data = match self.data.len() {
            _ if !self.is_from_upstream => String::new(),
            0..=200 => format!(" {:?}", String::from_utf8_lossy(&self.data)),
            length => format!(" {length} bytes"),
        };
        let end = self.end.unwrap_or("open");
        format!("{}{data} {end}", self.lists.join(", "))
    }
}
