//! A raw HTTP/1.1 client, which sends exactly the bytes that a test specifies.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// The read timeout.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A complete response.
#[derive(Debug, Clone)]
pub(crate) struct Response {
    /// The status code.
    pub(crate) status: u16,
    /// The raw head.
    pub(crate) head: String,
    /// The body, unchunked.
    pub(crate) body: String,
}

impl Response {
    /// The value of a header.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().skip(1).find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }

    /// Whether the server keeps the connection alive.
    pub(crate) fn is_keep_alive(&self) -> bool {
        !self
            .header("connection")
            .is_some_and(|value| value.eq_ignore_ascii_case("close"))
    }
}

/// A connection for sequential requests.
pub(crate) struct Connection {
    stream: TcpStream,
    reader: BufReader<TcpStream>,
    /// Whether nothing has been received since the last send.
    awaiting_response: bool,
}

impl Connection {
    /// Connects.
    pub(crate) fn open(address: SocketAddr) -> io::Result<Self> {
        Self::over(TcpStream::connect_timeout(&address, TIMEOUT)?)
    }

    /// Uses a connected socket.
    pub(crate) fn over(stream: TcpStream) -> io::Result<Self> {
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        let reader = BufReader::new(stream.try_clone()?);
        Ok(Self {
            stream,
            reader,
            awaiting_response: true,
        })
    }

    /// Sends `GET path` with keep-alive and reads the response.
    pub(crate) fn get(&mut self, host: &str, path: &str) -> io::Result<Response> {
        self.send(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes())?;
        self.read_response()
    }

    /// Sends these bytes.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.awaiting_response = true;
        self.stream.write_all(bytes)
    }

    /// Whether nothing has been received since the last send.
    pub(crate) fn is_awaiting_response(&self) -> bool {
        self.awaiting_response
    }

    /// Reads one response, which must not be delimited by the end of the connection.
    pub(crate) fn read_response(&mut self) -> io::Result<Response> {
        let mut head = String::new();
        self.awaiting_response = self.reader.fill_buf()?.is_empty();
        while !head.ends_with("\r\n\r\n") {
            if self.reader.read_line(&mut head)? == 0 {
                let error = format!("the connection ended after `{head}`");
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, error));
            }
        }
        let head = head.trim_end().to_owned();
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.ok_or_else(|| io::Error::other(format!("no status in {head:?}")))?;
        let mut response = Response {
            status,
            head,
            body: String::new(),
        };
        if matches!(status, 204 | 304) {
            return Ok(response);
        }
        if response.header("transfer-encoding") == Some("chunked") {
            let mut chunks = "\r\n".to_owned();
            while !chunks.ends_with("\r\n0\r\n\r\n") {
                if self.reader.read_line(&mut chunks)? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            response.body = unchunk(&chunks[2..]);
            return Ok(response);
        }
        let length = response.header("content-length");
        let length: usize = length
            .and_then(|length| length.parse().ok())
            .ok_or_else(|| io::Error::other(format!("no length in {}", response.head)))?;
        let mut body = vec![0; length];
        self.reader.read_exact(&mut body)?;
        response.body = String::from_utf8_lossy(&body).into_owned();
        Ok(response)
    }
}

/// Sends `GET path` on a new connection.
pub(crate) fn get(address: SocketAddr, host: &str, path: &str) -> io::Result<Response> {
    request(
        address,
        &format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n"),
    )
}

/// Sends `bytes` and reads one response until the connection closes.
pub(crate) fn request(address: SocketAddr, bytes: &str) -> io::Result<Response> {
    let raw = send_raw(address, bytes.as_bytes())?;
    let text = String::from_utf8_lossy(&raw).into_owned();
    let (head, body) = text
        .split_once("\r\n\r\n")
        .ok_or_else(|| io::Error::other(format!("incomplete head in {text:?}")))?;
    let status = head
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .ok_or_else(|| io::Error::other(format!("no status in {head:?}")))?;
    let chunked = head
        .to_ascii_lowercase()
        .contains("transfer-encoding: chunked");
    let body = if chunked {
        unchunk(body)
    } else {
        body.to_owned()
    };
    Ok(Response {
        status,
        head: head.to_owned(),
        body,
    })
}

/// Sends `bytes` and reads until the connection closes.
pub(crate) fn send_raw(address: SocketAddr, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(bytes)?;
    let mut all = Vec::new();
    match stream.read_to_end(&mut all) {
        Ok(_) => Ok(all),
        // A server that closes with unread input sends a reset; keep what it sent before.
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset && !all.is_empty() => Ok(all),
        Err(error) => Err(error),
    }
}

fn unchunk(mut rest: &str) -> String {
    let mut body = String::new();
    while let Some((size, after)) = rest.split_once("\r\n") {
        let Ok(size) = usize::from_str_radix(size.split(';').next().unwrap_or(size), 16) else {
            break;
        };
        if size == 0 || size > after.len() {
            break;
        }
        body.push_str(&after[..size]);
        rest = after[size..].trim_start_matches("\r\n");
    }
    body
}
