//! Cases for trusted hops, body limits and idle connections.

use super::{Case, chunks, fields, post};

pub(super) fn all() -> Vec<Case> {
    let forwarded = |name, list| fields(name, &format!("x-forwarded-for: {list}\r\n"));
    let mut cases = vec![
        fields("a trusted hop without x-forwarded-for", ""),
        forwarded("a trusted hop", "203.0.113.7"),
        forwarded("a trusted hop after a forged one", "10.0.0.1, 203.0.113.7"),
        forwarded("a trusted hop with an invalid address", "unknown"),
        fields(
            "a trusted hop in two fields",
            "x-forwarded-for: 10.0.0.1\r\nx-forwarded-for: 203.0.113.7\r\n",
        ),
        fields(
            "a trusted hop with x-forwarded-proto",
            "x-forwarded-for: 203.0.113.7\r\nx-forwarded-proto: https\r\n",
        ),
        post("a body at its limit", "content-length: 8\r\n", "12345678"),
        post(
            "a body over the limit",
            "content-length: 9\r\n",
            "123456789",
        ),
        post(
            "a content-length over the limit",
            "content-length: 9\r\n",
            "",
        ),
        chunks(
            "chunks over the limit",
            "5\r\n12345\r\n4\r\n6789\r\n0\r\n\r\n",
        ),
        Case::new("a connection without a request", ""),
        fields("a connection without a second request", "").responses(2),
    ];
    cases.iter_mut().for_each(|case| case.is_guarded = true);
    cases
}
