//! Fuzz targets: the settings and responses of a forward proxy. Not part of the product.

use crate::https_proxy::{HttpsProxy, is_established};
use crate::no_proxy::NoProxy;

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[("https_proxy", https_proxy)];

/// The input is read as a response to `CONNECT`, as `NO_PROXY`, and as a proxy's URL.
fn https_proxy(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if matches!(is_established(bytes), Ok(true)) {
        assert!(text.contains(" 2"));
    }
    let (exempt, _) = NoProxy::parse(&text);
    assert!(exempt.matches("localhost", 443));
    if let Ok(proxy) = HttpsProxy::new(&text, exempt) {
        assert!(!proxy.to_string().contains('@'));
    }
}

#[test]
fn mutations_of_valid_inputs_cause_no_panic() {
    for valid in [
        "HTTP/1.1 200 OK\r\n\r\n",
        "http://a:b@[::1]:1/",
        "*.a:1,::/8",
    ] {
        for (at, byte) in (0..valid.len()).flat_map(|at| (0..=255).map(move |it| (at, it))) {
            let mut input = valid.as_bytes().to_vec();
            input[at] = byte;
            https_proxy(&input);
        }
    }
}
