//! Cases for protocol upgrades and for clients that stall mid-request.

use super::{After, Case, OK, post};

const SOCKET: &str = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                      sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
pub(in crate::envoy) const SWITCHING_PROTOCOLS: &str = "HTTP/1.1 101 Switching Protocols\r\nx-upstream: 1\r\n\
                                              connection: upgrade\r\nupgrade: websocket\r\n\
                                              sec-websocket-accept: ACCEPT\r\n\r\n";

/// A request for the route that allows WebSocket.
fn socket(name: &str, fields: &str) -> Case {
    Case::new(
        name,
        format!("GET /socket HTTP/1.1\r\nhost: h\r\n{fields}\r\n"),
    )
}

/// The upstream accepts the upgrade, sends `first`, and then echoes.
fn echoed(case: Case, first: &str) -> Case {
    case.responding_then(After::Echoes, format!("{SWITCHING_PROTOCOLS}{first}"))
}

pub(super) fn upgrades() -> Vec<Case> {
    let request = format!("GET /socket HTTP/1.1\r\nhost: h\r\n{SOCKET}\r\n");
    vec![
        echoed(socket("a WebSocket", SOCKET), "").then("hello"),
        echoed(
            Case::new("a WebSocket with early data", request + "hello"),
            "",
        ),
        echoed(
            socket("a WebSocket whose server speaks first", SOCKET),
            "hello",
        ),
        echoed(socket("a WebSocket whose client half-closes", SOCKET), "")
            .then("hello")
            .half_closes(),
        socket("a WebSocket that the server closes", SOCKET)
            .responding_then(After::Closes, format!("{SWITCHING_PROTOCOLS}bye")),
        socket("a WebSocket that the server resets", SOCKET)
            .responding_then(After::Resets, SWITCHING_PROTOCOLS),
        echoed(
            socket(
                "a mixed-case WebSocket",
                &SOCKET.replace("websocket\r", "WebSocket\r"),
            ),
            "",
        )
        .then("hello"),
        echoed(
            socket(
                "a WebSocket with other connection options",
                &SOCKET.replace(": upgrade", ": keep-alive, Upgrade"),
            ),
            "",
        )
        .then("hello"),
        socket("an upgrade that the server ignores", SOCKET)
            .responses(2)
            .then("GET /2 HTTP/1.1\r\nhost: h\r\n\r\n"),
        socket("an upgrade that the server refuses", SOCKET)
            .responding(OK.replace("200 OK", "403 No")),
        socket(
            "an upgrade of another kind",
            &SOCKET.replace("websocket\r", "other\r"),
        ),
        socket(
            "an upgrade that offers two protocols",
            &SOCKET.replace("websocket\r", "websocket, other\r"),
        ),
        socket(
            "an upgrade that connection does not name",
            &SOCKET.replace("connection: upgrade\r\n", ""),
        ),
        echoed(
            Case::new(
                "an upgrade with a body",
                format!("POST /socket HTTP/1.1\r\nhost: h\r\ncontent-length: 3\r\n{SOCKET}\r\nabc"),
            ),
            "",
        )
        .then("hello"),
        Case::new(
            "an upgrade in HTTP/1.0",
            format!("GET /socket HTTP/1.0\r\nhost: h\r\n{SOCKET}\r\n"),
        ),
    ]
}

pub(super) fn stalls() -> Vec<Case> {
    vec![
        Case::new("a head that stalls", "GET / HTTP/1.1\r\nhos"),
        Case::new(
            "a head that stalls after its first line",
            "GET / HTTP/1.1\r\n",
        ),
        post("a body that never starts", "content-length: 10\r\n", ""),
        post("a body that stalls", "content-length: 10\r\n", "abc"),
        post(
            "chunks that stall",
            "transfer-encoding: chunked\r\n",
            "3\r\nabc\r\n",
        ),
        post(
            "a chunk that stalls",
            "transfer-encoding: chunked\r\n",
            "5\r\nabc",
        ),
    ]
}
