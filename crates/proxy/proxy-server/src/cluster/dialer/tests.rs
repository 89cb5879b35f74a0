//! Which socket each kind of endpoint gets.

use futures_util::future::BoxFuture;
use proxy_config::compiled::workload_ip;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UnixListener};

use super::claims::PortOwner;
use super::socket::InstanceSocket;
use super::*;

fn claim(namespace: &str, address: SocketAddr) -> AddressClaim {
    AddressClaim {
        service: ResourceName {
            namespace: namespace.into(),
            name: "db".into(),
        },
        address,
        socket: None,
        is_wildcard: false,
        is_verified: true,
        source: None,
        owner: None,
    }
}

fn latest() -> LocalDialer {
    let local = LocalDialer::default();
    local.set_edition(Edition::V0_3);
    local
}

#[tokio::test]
async fn the_edition_keeps_calls_from_looking_like_localhost() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for (local, cluster, source) in [
        (LocalDialer::default(), "shop/local:db", "127.0.0.1"),
        (latest(), "shop/local:db", "127.0.0.6"),
        (latest(), "shop/local:db:admin", "127.0.0.6"),
        (latest(), "shop/db", "127.0.0.1"),
    ] {
        let dialer = local.for_cluster(cluster);
        let _stream = dialer
            .connect(listener.local_addr().unwrap(), None)
            .await
            .unwrap();
        assert_eq!(
            listener.accept().await.unwrap().1.ip().to_string(),
            source,
            "{cluster}"
        );
    }
}

#[derive(Debug)]
struct LeadsTo(SocketAddr);

impl SocketSource for LeadsTo {
    fn socket(&self, _: u16) -> BoxFuture<'_, io::Result<InstanceSocket>> {
        Box::pin(async {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?.into();
            Ok(InstanceSocket {
                socket,
                address: self.0,
            })
        })
    }
}

#[tokio::test]
async fn only_its_service_reaches_an_isolated_instance() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (local, inside) = (LocalDialer::default(), listener.local_addr().unwrap());
    let address = SocketAddr::new(workload_ip(1), 9080);
    let guard = local.claim(AddressClaim {
        source: Some(Arc::new(LeadsTo(inside))),
        ..claim("shop", address)
    });
    let connect = async |cluster: &str| {
        let stream = local.for_cluster(cluster).connect(address, None).await;
        stream.and_then(|it| it.peer_addr()).map_err(|it| it.kind())
    };
    assert_eq!(connect("shop/local:db").await, Ok(inside));
    for other in ["shop/db", "shop/local:api", "blog/local:db"] {
        assert_eq!(connect(other).await, Err(io::ErrorKind::NotFound));
    }
    drop(guard);
    assert_eq!(connect("shop/local:db").await, Err(io::ErrorKind::NotFound));
}

#[test]
fn another_namespace_is_denied_by_any_spelling() {
    let (local, address) = (latest(), "127.0.0.1:5432".parse().unwrap());
    let is_denied = |cluster: &str, address: &str| {
        local
            .for_cluster(cluster)
            .access(address.parse().unwrap(), None)
            == Access::Denied
    };
    let _listed = local.claim(AddressClaim {
        is_verified: false,
        ..claim("blog", address)
    });
    assert!(is_denied("shop/x", "127.0.0.1:5432") && !is_denied("default/x", "127.0.0.1:5432"));

    let _owned = local.claim(claim("shop", address));
    for spelling in ["127.0.0.1:5432", "0.0.0.0:5432", "[::ffff:127.0.0.1]:5432"] {
        assert!(is_denied("blog/x", spelling) && is_denied("blog/local:db", spelling));
        assert!(!is_denied("shop/x", spelling));
    }
    assert!(!is_denied("blog/x", "127.0.0.1:5433") && !is_denied("blog/x", "127.0.0.2:5432"));
    let _everywhere = local.claim(AddressClaim {
        is_wildcard: true,
        ..claim("shop", address)
    });
    assert!(is_denied("blog/x", "127.0.0.2:5432"));
    local.set_edition(Edition::V0_2);
    assert!(!is_denied("blog/x", "127.0.0.1:5432"));
}

#[tokio::test]
async fn a_unix_socket_is_recognized_by_its_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| format!("{}/{name}", directory.path().display());
    let _listeners = ["db", "other"].map(|name| UnixListener::bind(path(name)).unwrap());
    std::os::unix::fs::symlink(path("db"), path("alias")).unwrap();
    let (local, address) = (latest(), "[100::1]:1".parse().unwrap());
    let _guard = local.claim(AddressClaim {
        socket: Some(path("db").into()),
        ..claim("shop", address)
    });
    let dialer = local.for_cluster("blog/x");
    let denied = dialer.connect(address, Some(&path("alias"))).await;
    assert_eq!(denied.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    dialer.connect(address, Some(&path("other"))).await.unwrap();
}

#[tokio::test]
async fn a_port_that_another_user_has_bound_is_not_dialled() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (local, address) = (latest(), listener.local_addr().unwrap());
    let dialer = local.for_cluster("shop/local:db");
    for (uid, is_dialled) in [(1000, true), (1001, false)] {
        let _guard = local.claim(AddressClaim {
            owner: Some(PortOwner {
                uid,
                look_up: |_| Some(1000),
            }),
            ..claim("shop", address)
        });
        assert_eq!(dialer.connect(address, None).await.is_ok(), is_dialled);
    }
}
