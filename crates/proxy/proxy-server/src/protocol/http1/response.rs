//! Writes HTTP/1 response heads.

use http::{Method, StatusCode};
use http_head::Token;

use crate::protocol::fields::FieldSink as _;
use crate::protocol::hop_by_hop::ConnectionOption;
use crate::protocol::message::{Framing, ResponseHead, Upgrade};
use crate::protocol::response::{ResponseOptions, interim_fields, is_empty_body, response_fields};

/// Writes a response head for an HTTP/1 client.
pub(super) fn write_response(
    out: &mut Vec<u8>,
    method: &Method,
    head: &ResponseHead,
    options: ResponseOptions<'_>,
) {
    write_status_line(out, head.status, head.reason());
    let (framing, connection) = (options.framing, options.connection);
    response_fields(out, method, head, options);
    if is_empty_body(method, head, framing) && !head.headers.contains_key(Token::ContentLength) {
        out.add_framing(Framing::Length(0));
    }
    write_head_end(out, connection);
}

/// Writes the HTTP/1 response head that accepts an upgrade.
pub(super) fn write_upgrade_response(out: &mut Vec<u8>, head: &ResponseHead, upgrade: Upgrade<'_>) {
    let Upgrade::Protocol(name) = upgrade else {
        out.extend_from_slice(b"HTTP/1.1 200 OK\r\n");
        interim_fields(out, head);
        return out.extend_from_slice(b"\r\n");
    };
    out.extend_from_slice(b"HTTP/1.1 101 Switching Protocols\r\n");
    interim_fields(out, head);
    out.extend_from_slice(b"connection: upgrade\r\nupgrade: ");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\r\n\r\n");
}

/// Writes an interim (1xx) response for an HTTP/1 client.
pub(super) fn write_interim(out: &mut Vec<u8>, head: &ResponseHead) {
    write_status_line(out, head.status, head.reason());
    interim_fields(out, head);
    out.extend_from_slice(b"\r\n");
}

/// Writes the first line of a response.
#[inline(always)]
pub(crate) fn write_status_line(out: &mut Vec<u8>, status: StatusCode, reason: &[u8]) {
    out.extend_from_slice(b"HTTP/1.1 ");
    out.extend_from_slice(status.as_str().as_bytes());
    out.push(b' ');
    out.extend_from_slice(reason);
    out.extend_from_slice(b"\r\n");
}

/// Writes the `Connection` field if one is needed, and the empty line.
pub(crate) fn write_head_end(out: &mut Vec<u8>, connection: ConnectionOption) {
    out.extend_from_slice(match connection {
        ConnectionOption::KeepAlive => b"\r\n",
        ConnectionOption::KeepAliveHttp10 => b"connection: keep-alive\r\n\r\n",
        ConnectionOption::Close => b"connection: close\r\n\r\n",
    });
}

#[cfg(test)]
mod tests {

    use http_head::HeaderList;

    use super::*;
    use crate::net::clock::WallClock;

    fn map(fields: &[(&'static str, &str)]) -> HeaderList {
        let field = |(name, value): &(&'static str, &str)| {
            (*name, value.parse::<http::HeaderValue>().unwrap())
        };
        fields.iter().map(field).collect()
    }

    fn response(
        method: Method,
        status: u16,
        fields: &[(&'static str, &str)],
        framing: Framing,
    ) -> String {
        let head = ResponseHead {
            status: StatusCode::from_u16(status).unwrap(),
            reason: Some("Why".into()),
            headers: map(fields),
            ..ResponseHead::default()
        };
        let mut clock = WallClock::default();
        let options = ResponseOptions {
            framing,
            connection: ConnectionOption::KeepAlive,
            clock: &mut clock,
        };
        let mut out = Vec::new();
        write_response(&mut out, &method, &head, options);
        let now = clock.date();
        String::from_utf8(out).unwrap().replace(now, "now")
    }

    #[test]
    fn response_gets_new_framing() {
        let fields = [
            ("connection", "x-hop"),
            ("x-hop", "1"),
            ("transfer-encoding", "chunked"),
            ("content-length", "9"),
            ("server", "s"),
        ];
        assert_eq!(
            response(Method::GET, 200, &fields, Framing::Length(5)),
            "HTTP/1.1 200 Why\r\nserver: s\r\ndate: now\r\ncontent-length: 5\r\n\r\n"
        );
        let dated = response(Method::GET, 200, &[("date", "then")], Framing::Chunked);
        assert_eq!(
            dated,
            "HTTP/1.1 200 Why\r\ndate: then\r\ntransfer-encoding: chunked\r\n\r\n"
        );
    }

    #[test]
    fn bodiless_response_keeps_the_length_of_the_omitted_body() {
        let sized = [("content-length", "5"), ("date", "d")];
        let of = |method, status| response(method, status, &sized, Framing::Empty);
        assert!(of(Method::HEAD, 200).contains("content-length: 5\r\n"));
        assert!(of(Method::GET, 304).contains("content-length: 5\r\n"));
        assert!(!of(Method::GET, 204).contains("content-length"));
        assert!(of(Method::GET, 200).contains("content-length: 0\r\n"));
        assert!(!response(Method::HEAD, 200, &[], Framing::Empty).contains("content-length"));
    }

    #[test]
    fn bodiless_response_drops_an_invalid_length() {
        for (value, passes) in [("5", true), ("5, 7", false), ("-5", false), ("+5", false)] {
            let head = response(
                Method::HEAD,
                200,
                &[("content-length", value)],
                Framing::Empty,
            );
            let line = format!("content-length: {value}\r\n");
            assert_eq!(head.contains(&line), passes, "{head}");
            assert_eq!(head.contains("content-length"), passes, "{head}");
        }
    }
}
