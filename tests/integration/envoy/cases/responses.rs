//! Cases for upstream responses.

#![allow(clippy::too_many_lines, reason = "lists of cases are long")]

use super::{Case, final_response, response};
use crate::envoy::upstream::After;

pub(super) fn whole() -> Vec<Case> {
    let head = |name: &str, response: &str| {
        let mut case = Case::new(name, "HEAD / HTTP/1.1\r\nhost: h\r\n\r\n").responding(response);
        case.head_method = true;
        case
    };
    vec![
        response("an unregistered status", "HTTP/1.1 299 Fine\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n"),
        response("a status of 599", "HTTP/1.1 599 No\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n"),
        response("no reason", "HTTP/1.1 200\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n"),
        response("an empty reason", "HTTP/1.1 200 \r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n"),
        response("a non-ASCII reason phrase", "HTTP/1.1 200 \u{e4}\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n"),
        response("a chunked response", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"),
        response("a response with trailers", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\nx-t: 1\r\n\r\n"),
        final_response("a close-delimited response", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\n\r\nabc"),
        Case::new("a close-delimited response to HTTP/1.0", "GET / HTTP/1.0\r\nhost: h\r\n\r\n")
            .responding_then(After::Closes, "HTTP/1.1 200 OK\r\nx-upstream: 1\r\n\r\nabc"),
        Case::new("a chunked response to HTTP/1.0", "GET / HTTP/1.0\r\nhost: h\r\n\r\n")
            .responding("HTTP/1.1 200 OK\r\nx-upstream: 1\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"),
        final_response("an HTTP/1.0 response", "HTTP/1.0 200 OK\r\nx-upstream: 1\r\n\r\nabc"),
        response("an HTTP/1.0 response with keep-alive", "HTTP/1.0 200 OK\r\nx-upstream: 1\r\nconnection: keep-alive\r\ncontent-length: 3\r\n\r\nabc"),
        response("a response that closes", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\nconnection: close\r\ncontent-length: 3\r\n\r\nabc"),
        head("HEAD", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 10\r\n\r\n"),
        head("HEAD, chunked", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ntransfer-encoding: chunked\r\n\r\n"),
        head("HEAD with a body", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 3\r\n\r\nabc"),
        response("204", "HTTP/1.1 204 No Content\r\nx-upstream: 1\r\n\r\n"),
        response("204 with a length", "HTTP/1.1 204 No Content\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n"),
        response("204 with a body", "HTTP/1.1 204 No Content\r\nx-upstream: 1\r\ncontent-length: 3\r\n\r\nabc"),
        response("304 with a length", "HTTP/1.1 304 Not Modified\r\nx-upstream: 1\r\netag: \"a\"\r\ncontent-length: 3\r\n\r\n"),
        response("100 first", "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n"),
        response("103 first", "HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\nHTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n"),
        response("102 first", "HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n"),
        response("an unsolicited 101", "HTTP/1.1 101 Switching Protocols\r\nx-upstream: 1\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n"),
        response("hop-by-hop headers", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\nconnection: x-a\r\nx-a: b\r\nkeep-alive: timeout=5\r\nproxy-authenticate: Basic\r\ntrailer: x-t\r\nupgrade: h2c\r\ncontent-length: 0\r\n\r\n"),
        response("cookies in a response", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\nset-cookie: a=1\r\nset-cookie: b=2\r\ncontent-length: 0\r\n\r\n"),
        response("a server and a date", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\nserver: mine\r\ndate: Thu, 01 Jan 1970 00:00:00 GMT\r\nvia: 1.0 other\r\ncontent-length: 0\r\n\r\n"),
        response("space after a value", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\nx-a: b  \r\ncontent-length: 0\r\n\r\n"),
        response("non-ASCII bytes in a response", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\nx-a: \u{e4}\r\ncontent-length: 0\r\n\r\n"),
        response("the same length twice in a response", "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 3\r\ncontent-length: 3\r\n\r\nabc"),
    ]
}

pub(super) fn broken() -> Vec<Case> {
    vec![
        final_response("no response", ""),
        final_response("a truncated response head", "HTTP/1.1 200 OK\r\nx-upst"),
        final_response("no HTTP", "hello\r\n\r\n"),
        final_response(
            "a status of two digits",
            "HTTP/1.1 20 OK\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n",
        ),
        final_response(
            "a status of 99",
            "HTTP/1.1 099 OK\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n",
        ),
        final_response(
            "a status of 700",
            "HTTP/1.1 700 OK\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n",
        ),
        final_response(
            "a response with version HTTP/2",
            "HTTP/2 200 OK\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n",
        ),
        final_response(
            "a response with bare LF",
            "HTTP/1.1 200 OK\nx-upstream: 1\ncontent-length: 3\n\nabc",
        ),
        final_response(
            "a folded value in a response",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\nx-a: b\r\n c\r\ncontent-length: 0\r\n\r\n",
        ),
        final_response(
            "a NUL in a response",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\nx-a: b\0c\r\ncontent-length: 0\r\n\r\n",
        ),
        final_response(
            "a space before the colon in a response",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\nx-a : b\r\ncontent-length: 0\r\n\r\n",
        ),
        final_response(
            "both framings in a response",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 6\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
        ),
        final_response(
            "two lengths in a response",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 3\r\ncontent-length: 4\r\n\r\nabcd",
        ),
        final_response(
            "an invalid length in a response",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: x\r\n\r\nabcd",
        ),
        final_response(
            "an unknown coding in a response",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ntransfer-encoding: xchunked\r\n\r\nabcd",
        ),
        final_response(
            "a truncated response",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 10\r\n\r\nabc",
        ),
        final_response(
            "a truncated chunked response",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n",
        ),
        final_response(
            "a bad chunk in a response",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\ng\r\n\r\n",
        ),
        response(
            "a response longer than its length",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 3\r\n\r\nabcdef",
        ),
        response(
            "a second response",
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 3\r\n\r\nabcHTTP/1.1 200 OK\r\nx-upstream: 2\r\ncontent-length: 3\r\n\r\ndef",
        ),
        final_response(
            "a response head of 100 kB",
            &format!(
                "HTTP/1.1 200 OK\r\nx-upstream: 1\r\nx-a: {}\r\ncontent-length: 0\r\n\r\n",
                "a".repeat(100_000)
            ),
        ),
        final_response("100 and nothing more", "HTTP/1.1 100 Continue\r\n\r\n"),
    ]
}

/// Upstreams that reset the connection or stall. Both proxies give `/stall` a 500 ms timeout.
pub(super) fn abandoned() -> Vec<Case> {
    let started = "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 10\r\n\r\nabc";
    let whole = "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 3\r\n\r\nabc";
    let request =
        |name: &str, path: &str| Case::new(name, format!("GET {path} HTTP/1.1\r\nhost: h\r\n\r\n"));
    vec![
        request("a reset instead of a response", "/").responding_then(After::Resets, ""),
        request("a reset within a head", "/")
            .responding_then(After::Resets, "HTTP/1.1 200 OK\r\nx-up"),
        request("a reset within a body", "/").responding_then(After::Resets, started),
        request("a reset after a response", "/").responding_then(After::Resets, whole),
        request("an upstream that never responds", "/stall").responding_then(After::Stalls, ""),
        request("a stalled response head", "/stall")
            .responding_then(After::Stalls, "HTTP/1.1 200 OK\r\nx-up"),
        request("a stalled response body", "/stall").responding_then(After::Stalls, started),
    ]
}
