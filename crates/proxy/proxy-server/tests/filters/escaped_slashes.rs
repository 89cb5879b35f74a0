//! The `escaped_slashes` of one virtual host.

use crate::support::{Gateway, Protocol, with_host};

const HOSTS: &str = r"routes: [{ to: api }]
---
{ kind: VirtualHost, name: decode, domains: [decode], escaped_slashes: decode, routes: [{ to: api }] }
---
kind: VirtualHost
name: keep
domains: [keep]
escaped_slashes: keep
filters: [{ authorize: { deny: [{ path_prefix: /private }] } }]
routes:
  - { match: { path_prefix: /admin }, respond: { status: 403 } }
  - { match: { path_template: '/one/{id}' }, respond: { status: 403 } }
  - { match: { path_prefix: /ask }, to: api, filters: [{ ext_authz: { cluster: api } }] }
  - match: { path_prefix: /key }
    to: api
    filters:
      - api_key:
          from: [{ query: key }]
          keys: { a: 'sha256:c018c41c1afaf2c0b66c64f97d0ee135657b699ad260f299234cd40a5d625e0e' }
  - match: { path_prefix: /cut }
    to: api
    rewrite: { path_regex: { pattern: '^/cut/x(.*)', substitution: '/tenant/\1' } }
  - to: api";

#[tokio::test]
async fn escaped_slashes_of_a_host_evade_no_route_filter_or_other_host() {
    let refusing = "protocol: http\nescaped_slashes: refuse";
    let gateway = Gateway::start(&with_host(HOSTS).replace("protocol: http", refusing)).await;
    for (host, path, forwarded) in [
        ("other", "/a%2Fb", None),
        ("decode", "/a%2Fb", Some("/a/b")),
        ("KEEP:80", "/a%2fb%5Cc", Some("/a%2fb%5Cc")),
        ("keep", "/key/a%2Fb?key=example-key", Some("/key/a%2Fb")),
        ("keep", "/cut/xa%2Fb", Some("/tenant/a%2Fb")),
        ("keep", "/cut/x..%2fb", None),
        ("keep", "/admin%2fa", None),
        ("keep", "/%2Fadmin", None),
        ("keep", "/admin%2F%2e.%2Fa", None),
        ("keep", "/one%2Fa%5Cb", None),
        ("keep", "/private%5ca", None),
        ("keep", "/ask/a%2Fb", None),
    ] {
        for protocol in [Protocol::Http1, Protocol::Http2] {
            let reply = gateway.get(protocol, path, &[("host", host)]).await;
            assert_eq!(reply.status, forwarded.map_or(400, |_| 200), "{path}");
            if let Some(expected) = forwarded {
                assert_eq!(gateway.upstream.last_request().uri(), expected);
            }
        }
    }
    // The host of an absolute target chooses the routes, so it chooses the setting too.
    let absolute = gateway.get(Protocol::Http1, "http://other/a%2Fb", &[("host", "keep")]);
    assert_eq!(absolute.await.status, 400);
}
