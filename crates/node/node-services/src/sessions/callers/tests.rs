//! Tests of the identification of callers, with sessions that the test plays.

use proxy_config::compiled::ResourceName;
use service_local::Channel;
use service_local::protocol::{NodeMessage, RunMessage};
use tokio::net::UnixStream;

use super::*;
use crate::sessions::warnings::Origin;

const HIDDEN_UID: u32 = 33;

fn identity(name: &str) -> Identified {
    Identified {
        service: ResourceName {
            namespace: "default".into(),
            name: name.into(),
        },
        revoked: watch::channel(false).1,
    }
}

/// A `skein run` whose command holds the socket `held`.
fn peer(held: u32) -> Peer {
    let (node, run) = UnixStream::pair().unwrap();
    let (peer, mut driver) = Peer::new();
    tokio::spawn(async move { driver.run(&mut Channel::new(node)).await });
    tokio::spawn(async move {
        let mut channel = Channel::new(run);
        while let Ok(NodeMessage::FindSocket { id, inode }) = channel.receive().await {
            let found = inode == held;
            channel
                .send(&RunMessage::SocketFound {
                    id,
                    found,
                    hidden_users: vec![HIDDEN_UID],
                })
                .unwrap();
        }
    });
    peer
}

fn settled() -> CallerTable {
    let table = CallerTable::default();
    table.is_settled.send_replace(true);
    table
}

async fn caller(table: &CallerTable, uid: u32, inode: u32) -> Option<String> {
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let claim = table
        .claim(Owner {
            uid,
            inode,
            address,
            tos: 0,
        })
        .await;
    let identity = table.identity_for(&claim, uid);
    Some(identity.ok()?.service.to_string())
}

#[tokio::test]
async fn only_sessions_of_the_sockets_user_and_of_root_can_claim_it() {
    let table = settled();
    let _own: Vec<_> = (1..=6)
        .map(|inode| table.add_session(1000, identity(&format!("s{inode}")), peer(inode)))
        .collect();
    let root = table.add_session(0, identity("root"), peer(7));
    for inode in 1..=6 {
        assert_eq!(caller(&table, 1000, inode).await, Some(format!("s{inode}")));
    }
    assert_eq!(caller(&table, 1001, 1).await, None);
    assert_eq!(caller(&table, 0, 1).await, None);
    assert_eq!(caller(&table, 1001, 7).await.unwrap(), "root");
    drop(root);
    assert_eq!(caller(&table, 1001, 7).await, None);
}

#[tokio::test]
async fn a_static_identity_applies_to_what_no_session_claims() {
    let table = settled();
    table.set_statics([(1000, Ok(identity("db")))].into());
    let _session = table.add_session(1000, identity("web"), peer(1));
    assert_eq!(caller(&table, 1000, 1).await.unwrap(), "web");
    assert_eq!(caller(&table, 1000, 2).await.unwrap(), "db");
    assert_eq!(caller(&table, 1001, 2).await, None);

    let (suspended, _driver) = Peer::new();
    let _suspended = table.add_session(1000, identity("batch"), suspended);
    assert_eq!(caller(&table, 1000, 1).await.unwrap(), "web");
    assert_eq!(caller(&table, 1000, 2).await, None);
}

#[tokio::test]
async fn a_process_that_cannot_be_inspected_is_reported() {
    let table = settled();
    let _root = table.add_session(0, identity("web"), peer(1));
    assert_eq!(caller(&table, 1000, 2).await, None);
    assert!(table.warnings.list(Origin::Node).is_empty());
    assert_eq!(caller(&table, HIDDEN_UID, 2).await, None);
    assert!(table.warnings.list(Origin::Node)[0].contains("CAP_SYS_PTRACE"));
}

#[test]
fn a_closed_socket_has_the_identity_of_its_users_only_service() {
    let table = settled();
    let user = 1000;
    let add = |uid, name| table.add_session(uid, identity(name), Peer::new().0);
    let sole = |uid| {
        table
            .identity_of_user(uid, None)
            .map(|it| it.service.to_string())
    };
    let _sessions = [add(user, "web"), add(user, "web"), add(0, "api")];
    assert_eq!(sole(user).unwrap(), "web");
    assert_eq!((sole(0), sole(user + 1)), (Some("api".into()), None));

    let second = add(user, "batch");
    assert_eq!(sole(user), None);
    drop(second);
    table.set_statics([(user, Ok(identity("db"))), (user + 1, Ok(identity("db")))].into());
    assert_eq!((sole(user), sole(user + 1)), (None, Some("db".into())));
}

#[tokio::test]
async fn a_connection_waits_for_its_session_after_a_restart() {
    let table = CallerTable::default();
    let (identified, _session) = tokio::join!(biased; caller(&table, 1000, 1), async {
        table.add_session(1000, identity("web"), peer(1))
    });
    assert_eq!(identified.unwrap(), "web");
}

/// The TCP service `logs`, in a mesh with these further documents.
fn logs(policy: &str) -> TcpCallee {
    let text = format!(
        "[{{kind: Service, name: logs, protocol: tcp, ports: [2003]}}, {{kind: Service, name: web}},
          {{kind: Service, name: batch, labels: {{tier: back}}}}, {policy}]"
    );
    let set = proxy_config::parse_documents("test", &text).unwrap();
    let node = proxy_config::compiled::TargetNode {
        node: "n1".parse().unwrap(),
        labels: [].into(),
        proxy_ip: [127, 0, 0, 1].into(),
    };
    let revision = model::ConfigRevision(1);
    let compiled = proxy_config::compile(&set.into_iter().collect(), &node, None, revision);
    TcpCallee {
        config: compiled.config,
        service: identity("logs").service,
        port: 2003,
    }
}

#[test]
fn a_closed_socket_gains_no_permission_from_the_other_services_of_its_user() {
    let allow = |from| {
        format!("{{kind: Authorization, name: a, service: logs, allow: [{{from: [{from}]}}]}}")
    };
    let segment = "{kind: Segment, name: s, service_labels: {tier: back}, networks: [10.0.0.0/8]}";
    for (running, policy, expected) in [
        (&["logs"][..], String::new(), Some("logs")),
        (&["batch", "web", "logs"], String::new(), Some("web")),
        (&["web", "logs"], allow("web"), Some("web")),
        (&["batch", "web"], allow("web, batch"), Some("web")),
        (&["batch", "web"], allow("web"), None),
        (&["web", "batch"], allow("web"), None),
        (&["batch", "web"], segment.to_owned(), None),
    ] {
        let (table, callee) = (settled(), logs(&policy));
        let add = |name: &&str| table.add_session(1000, identity(name), Peer::new().0);
        let _sessions = Vec::from_iter(running.iter().map(add));
        let chosen = |uid| table.identity_of_user(uid, Some(&callee));
        let found = chosen(1000).map(|it| it.service.to_string());
        assert_eq!(found.as_deref(), expected, "{running:?} {policy}");
        assert!(chosen(1001).is_none());
    }
}

#[tokio::test]
async fn a_closed_socket_of_the_proxy_is_no_services() {
    let table = settled();
    let uid = rustix::process::geteuid().as_raw();
    let _session = table.add_session(uid, identity("web"), peer(0));
    let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
    let local = listener.local_addr().unwrap();
    for is_the_proxys in [false, true] {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        if is_the_proxys {
            socket.set_tos_v4(OWN_SOCKET_TOS.into()).unwrap();
        }
        let stream = socket.connect(local).await.unwrap();
        let client = stream.local_addr().unwrap();
        // The first poll finds the socket open, so no kernel has forgotten its user.
        let identifying = table.identify(client, local, Some(logs("")));
        let (identified, ()) = tokio::join!(biased; identifying, async { drop(stream) });
        assert_eq!(identified.is_ok(), !is_the_proxys, "{identified:?}");
    }
}

#[tokio::test]
async fn an_open_socket_that_changes_its_options_is_not_taken_for_closed() {
    let table = settled();
    let uid = rustix::process::geteuid().as_raw();
    let _session = table.add_session(uid, identity("web"), peer(0));
    let listener = std::net::TcpListener::bind("127.0.0.2:0").unwrap();
    let local = listener.local_addr().unwrap();
    let changes: [fn(&tokio::net::TcpSocket); 2] = [
        |socket| socket.set_tos_v4(0x10).unwrap(),
        |socket| socket.bind_device(Some(b"lo")).unwrap(),
    ];
    for expected in [None, Some("db")] {
        table.set_statics(
            expected
                .map(|it| (uid, Ok(identity(it))))
                .into_iter()
                .collect(),
        );
        for change in changes {
            let stream = std::net::TcpStream::connect(local).unwrap();
            let client = stream.local_addr().unwrap();
            let socket = tokio::net::TcpSocket::from_std_stream(stream);
            let identifying = table.identify(client, local, Some(logs("")));
            let (identified, ()) = tokio::join!(biased; identifying, async { change(&socket) });
            let found = identified.ok().map(|it| it.service.to_string());
            assert_eq!(found.as_deref(), expected);
        }
    }
}

#[test]
fn the_user_that_a_command_switches_to_gets_a_remedy_and_no_identity() {
    let table = settled();
    let _root = table.add_session(0, identity("web"), Peer::new().0);
    assert!(table.identity_of_user(33, Some(&logs(""))).is_none());
    table.report_loss(Some(33), SocketAddr::from(([127, 0, 0, 1], 1)));
    let warning = &table.warnings.list(Origin::Node)[0];
    assert!(warning.contains("`--user 33`"), "{warning}");
}
