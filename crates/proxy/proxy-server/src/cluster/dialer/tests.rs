//! Which socket each kind of endpoint gets.

use futures_util::future::BoxFuture;
use proxy_config::compiled::workload_ip;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UnixListener};

use super::socket::InstanceSocket;
use super::*;
use std::sync::atomic::AtomicBool;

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

#[tokio::test]
async fn calls_to_instances_do_not_look_like_localhost() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for (cluster, source) in [
        ("shop/local:db", "127.0.0.6"),
        ("shop/local:db:admin", "127.0.0.6"),
        ("shop/db", "127.0.0.1"),
    ] {
        let dialer = LocalDialer::default().for_cluster(cluster);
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
    let (local, address) = (LocalDialer::default(), "127.0.0.1:5432".parse().unwrap());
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
}

#[tokio::test]
async fn a_unix_socket_is_recognized_by_its_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| format!("{}/{name}", directory.path().display());
    let _listeners = ["db", "other"].map(|name| UnixListener::bind(path(name)).unwrap());
    std::os::unix::fs::symlink(path("db"), path("alias")).unwrap();
    let (local, address) = (LocalDialer::default(), "[100::1]:1".parse().unwrap());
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
    let (local, address) = (LocalDialer::default(), listener.local_addr().unwrap());
    let dialer = local.for_cluster("shop/local:db");
    for (uid, is_dialled) in [(1000, true), (1001, false)] {
        let _guard = local.claim(AddressClaim {
            owner: Some(PortOwner {
                uid,
                of_listener: |_| Ok(Some(1000)),
                of_accepted: |_, _| Ok(None),
            }),
            ..claim("shop", address)
        });
        assert_eq!(dialer.connect(address, None).await.is_ok(), is_dialled);
    }
}

#[tokio::test]
async fn a_port_that_changes_its_user_during_the_connect_gets_no_data() {
    static IS_TAKEN: AtomicBool = AtomicBool::new(false);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (local, address) = (LocalDialer::default(), listener.local_addr().unwrap());
    let dialer = local.for_cluster("shop/local:db");
    let connect = async |of_accepted| {
        IS_TAKEN.store(false, Ordering::Relaxed);
        let _guard = local.claim(AddressClaim {
            owner: Some(PortOwner {
                uid: 1000,
                of_listener: |_| {
                    Ok(Some(
                        1000 + u32::from(IS_TAKEN.swap(true, Ordering::Relaxed)),
                    ))
                },
                of_accepted,
            }),
            ..claim("shop", address)
        });
        dialer
            .connect(address, None)
            .await
            .map_err(|it| it.raw_os_error())
            .err()
    };
    let refused = Some(Some(nix::libc::ECONNREFUSED));
    assert_eq!(connect(|_, _| Ok(Some(1001))).await, refused);
    assert_eq!(connect(|_, _| Ok(None)).await, refused);
    assert_eq!(
        connect(|_, _| Ok(Some(1000))).await,
        None,
        "the instance had accepted it"
    );
    let failed = connect(|_, _| Err(nix::errno::Errno::EMFILE.into())).await;
    assert_eq!(failed, Some(Some(nix::libc::EMFILE)));
}

#[tokio::test]
async fn a_failed_look_up_of_a_ports_user_is_not_reported_as_a_refusal() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (local, address) = (LocalDialer::default(), listener.local_addr().unwrap());
    let _guard = local.claim(AddressClaim {
        owner: Some(PortOwner {
            uid: 1000,
            of_listener: |_| Err(nix::errno::Errno::EMFILE.into()),
            of_accepted: |_, _| Ok(Some(1000)),
        }),
        ..claim("shop", address)
    });
    let dialer = local.for_cluster("shop/local:db");
    let error = dialer.connect(address, None).await.unwrap_err();
    assert_eq!(error.raw_os_error(), Some(nix::libc::EMFILE));
}

#[test]
fn a_team_reaches_on_this_machine_only_what_is_granted_or_spelled_out() {
    let text = "[{kind: Defaults, namespaces: [{name: blog, node_upstreams: ['localhost:1']}]},
        {kind: Cluster, namespace: blog, name: a, endpoints: ['127.0.0.2:2', 'unix:/run/a']},
        {kind: Cluster, namespace: shop, name: a, endpoints: ['127.0.0.1:3']}]";
    let set = proxy_config::parse_documents("test", text).unwrap();
    let node = proxy_config::compiled::TargetNode {
        node: "n1".parse().unwrap(),
        labels: [].into(),
        proxy_ip: [127, 0, 0, 1].into(),
    };
    let compiled = proxy_config::compile(
        &set.into_iter().collect(),
        &node,
        None,
        model::ConfigRevision(1),
    );
    let local = LocalDialer::default();
    local.apply(&compiled.config);
    for address in ["127.0.0.1:1", "[::1]:1", "127.0.0.2:2", "192.0.2.1:3"] {
        assert!(local.permits("blog", address.parse().unwrap()), "{address}");
    }
    let others = [
        "127.0.0.1:3",
        "0.0.0.0:3",
        "[::ffff:127.0.0.1]:3",
        "169.254.0.1:80",
    ];
    for address in others.map(|it| it.parse().unwrap()) {
        assert!(!local.permits("blog", address), "{address}");
        assert!(local.permits("shop", address), "{address}");
        assert!(local.for_cluster("blog/local:db").is_granted(address, None));
    }
    let (dialer, address) = (local.for_cluster("blog/a"), "[100::1]:1".parse().unwrap());
    let sockets = ["/run/a", "/run/b"].map(|it| dialer.is_granted(address, Some(it)));
    assert_eq!(sockets, [true, false]);
}
