//! An HTTP/1 client that sends the exact bytes of a case and records the responses.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use super::cases::Case;
use super::message::{Head, read_body, read_head};

/// After this long without data, no more is expected.
const SILENCE: Duration = Duration::from_millis(1500);
/// A connection that is still open this long after the last response counts as kept alive.
const KEEP_ALIVE_WAIT: Duration = Duration::from_millis(120);
/// The same for an upgraded connection, which both proxies close after 600 ms of silence.
const UPGRADED_WAIT: Duration = Duration::from_millis(350);

/// Response headers that each proxy generates in its own way, and that are not compared.
pub(super) const PROXY_HEADERS: &[&str] = &[
    "connection",
    "content-length",
    "date",
    "keep-alive",
    "proxy-status",
    "server",
    "transfer-encoding",
    "x-envoy-upstream-service-time",
    "x-request-id",
];

/// Runs a case. Returns one line per response, and one for the state of the connection.
pub(super) fn play(proxy: SocketAddr, case: &Case) -> Vec<String> {
    let mut transcript = Vec::new();
    let mut stream = TcpStream::connect(proxy).expect("the proxy listens");
    stream
        .set_read_timeout(Some(SILENCE))
        .expect("a read timeout");
    // A proxy may respond and close before the whole request is sent.
    for part in &case.request {
        if stream.write_all(part).is_err() {
            break;
        }
        if case.request.len() > 1 {
            std::thread::sleep(Duration::from_millis(30));
        }
    }
    if case.half_closes {
        let _ = stream.shutdown(Shutdown::Write);
    }
    let mut buffer = Vec::new();
    let (mut finals, mut closes) = (0, false);
    while finals < case.expected_responses {
        let Some(head) = read_head(&mut stream, &mut buffer) else {
            transcript.push(ending(&mut stream, &buffer));
            return transcript;
        };
        let status = head.start.split(' ').nth(1).unwrap_or_default().to_owned();
        if status.starts_with('1') && status != "101" {
            transcript.push(format!("interim {status} {}", fields(&head)));
            continue;
        }
        finals += 1;
        let bodiless = case.head_method || ["101", "204", "304"].contains(&&*status);
        let body = if bodiless {
            Some(String::new())
        } else {
            read_body(&mut stream, &mut buffer, &head, true).map(|body| body.to_string())
        };
        let body = body.unwrap_or_else(|| "cut".to_owned());
        closes = (head.value("connection")).is_some_and(|it| it.eq_ignore_ascii_case("close"));
        // For local replies, only the status is compared.
        if head.value("x-upstream").is_some() {
            transcript.push(format!("{status} {} {body}", fields(&head)));
        } else {
            transcript.push(format!("own {status}"));
        }
    }
    // A proxy may delay a close that it has announced.
    let _ = stream.set_read_timeout(Some(KEEP_ALIVE_WAIT));
    if transcript
        .last()
        .is_some_and(|last| last.starts_with("101 "))
    {
        // After an upgrade, the connection carries raw bytes.
        let _ = stream.set_read_timeout(Some(UPGRADED_WAIT));
        let _ = stream.read_to_end(&mut buffer);
        transcript.push(format!("{:?}", String::from_utf8_lossy(&buffer)));
        buffer.clear();
        let _ = stream.set_read_timeout(Some(KEEP_ALIVE_WAIT));
    }
    transcript.push(match ending(&mut stream, &buffer) {
        kept if kept == "kept" && closes => "closed".to_owned(),
        ending => ending,
    });
    transcript
}

fn ending(stream: &mut TcpStream, rest: &[u8]) -> String {
    if !rest.is_empty() {
        return format!("and then {:?}", String::from_utf8_lossy(rest));
    }
    match stream.read(&mut [0; 1024]) {
        Ok(0) => "closed".to_owned(),
        Ok(_) => "and more".to_owned(),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => "kept".to_owned(),
        // A close with unread input arrives as a reset.
        Err(_) => "closed".to_owned(),
    }
}

fn fields(head: &Head) -> String {
    let mut fields: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, value) in &head.fields {
        if !PROXY_HEADERS.contains(&&**name) {
            fields.entry(name).or_default().push(value);
        }
    }
    format!("{fields:?}")
}
