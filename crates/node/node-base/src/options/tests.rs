//! Tests of option validation and its error messages.

use super::*;
use crate::options::addresses::PortAddresses;

fn options() -> NodeOptions {
    NodeOptions::new("n1".parse().unwrap())
}

#[test]
fn the_xds_port_needs_mutual_tls_off_loopback() {
    let mut options = NodeOptions::new("n1".parse().unwrap());
    options.xds = Some(PortAddresses::at("192.0.2.1:18000".parse().unwrap()));
    let error = options.validate().unwrap_err().to_string();
    assert!(error.contains("--xds-trusted-ca-file"), "{error}");
    options.has_builtin_ca = true;
    assert_eq!(options.validate(), Ok(()));
}

#[test]
fn the_defaults_are_valid() {
    assert_eq!(options().validate(), Ok(()));
}

#[test]
fn plaintext_off_loopback_requires_insecure() {
    let lan: SocketAddr = "192.0.2.1:2379".parse().unwrap();
    let mut node = options();
    node.addresses.client.listen.push(lan.into());
    let error = node.validate().unwrap_err().to_string();
    for part in [
        "--client-addr 192.0.2.1:2379",
        "--client-cert-file",
        "--insecure",
    ] {
        assert!(error.contains(part), "{error}");
    }
    node.insecure = true;
    assert_eq!(node.validate(), Ok(()));
    node.insecure = false;
    node.client_tls.cert = Some("a.pem".into());
    node.client_tls.key = Some("a.key".into());
    assert_eq!(node.validate(), Ok(()), "TLS needs no --insecure");
}

#[test]
fn rejects_incomplete_tls_files() {
    let check = |cert: bool, key: bool, ca: bool| {
        let file = |given: bool| given.then(|| "x.pem".into());
        let client_tls = TlsFiles {
            cert: file(cert),
            key: file(key),
            trusted_ca: file(ca),
        };
        let node = NodeOptions {
            client_tls,
            ..options()
        };
        node.validate().err().map(|error| error.to_string())
    };
    let needs = |given, missing| {
        Some(format!(
            "--client-{given}-file requires --client-{missing}-file; set both or neither"
        ))
    };
    assert_eq!(check(true, false, false), needs("cert", "key"));
    assert_eq!(check(true, false, true), needs("cert", "key"));
    assert_eq!(check(false, true, false), needs("key", "cert"));
    assert_eq!(check(false, false, true), needs("trusted-ca", "cert"));
    assert_eq!(check(false, true, true), needs("key", "cert"));
    assert_eq!(check(true, true, false), None);
    assert_eq!(check(true, true, true), None);
}

#[test]
fn gossip_off_loopback_requires_a_key() {
    let lan: SocketAddr = "192.0.2.1:7946".parse().unwrap();
    let mut node = options();
    node.addresses.gossip = PortAddresses::at(lan);
    assert_eq!(node.validate(), Err(OptionsError::NoGossipKey(lan.into())));
    node.gossip_key_file = Some("gossip.key".into());
    assert_eq!(node.validate(), Ok(()));
}

#[test]
fn rejects_an_advertised_wildcard() {
    let any: SocketAddr = "0.0.0.0:2380".parse().unwrap();
    let mut node = options();
    node.insecure = true;
    node.addresses.peer.listen = vec![any.into()];
    assert_eq!(node.validate(), Ok(()));
    node.addresses.peer.advertise = any.into();
    let (port, address) = ("peer", any.into());
    assert_eq!(
        node.validate(),
        Err(OptionsError::Wildcard { port, address })
    );
}

#[test]
fn remote_admin_clients_are_trusted_only_with_a_client_ca() {
    let mut node = options();
    node.addresses.admin = PortAddresses::at("192.0.2.1:9901".parse().unwrap());
    assert_eq!(node.validate(), Ok(()));
    assert!(!node.trusts_remote_admin_clients());
    node.admin_tls.cert = Some("a.pem".into());
    node.admin_tls.key = Some("a.key".into());
    assert!(
        !node.trusts_remote_admin_clients(),
        "TLS authenticates no client"
    );
    node.admin_tls.trusted_ca = Some("ca.pem".into());
    assert!(node.trusts_remote_admin_clients());
}

#[test]
fn rejects_out_of_range_limits() {
    let check = |change: fn(&mut Limits)| {
        let mut node = options();
        change(&mut node.limits);
        node.validate()
    };
    assert_eq!(
        check(|limits| limits.request_bytes = 9 << 20),
        Err(OptionsError::RequestBytes(9 << 20))
    );
    assert_eq!(
        check(|limits| limits.txn_ops = 0),
        Err(OptionsError::TxnOps(0))
    );
    assert_eq!(
        check(|limits| limits.lease_ttl_min = 0),
        Err(OptionsError::LeaseTtl(0))
    );
    let quota = check(|limits| limits.quota_bytes = 7).unwrap_err();
    assert_eq!(
        quota.to_string(),
        "--quota 7B: use at least 1MiB, or 0B for the default"
    );
}

#[test]
fn validates_the_snapshot_schedule_and_directory() {
    let check = |dir: &str, seconds, keep| {
        let schedule = SnapshotSchedule {
            dir: dir.into(),
            interval: Duration::from_secs(seconds),
            keep,
        };
        let node = NodeOptions {
            snapshots: Some(schedule),
            ..options()
        };
        node.validate()
    };
    assert_eq!(check("/backup", 3_600, 24), Ok(()));
    assert_eq!(check("/backup", 0, 24), Err(OptionsError::SnapshotSchedule));
    assert_eq!(check("/backup", 60, 0), Err(OptionsError::SnapshotSchedule));
    let inside = check("./skein-data/backup", 60, 1).unwrap_err();
    assert!(inside.to_string().contains("another disk"), "{inside}");
}

#[test]
fn validates_bootstrap_expect_and_thread_counts() {
    let node = NodeOptions {
        bootstrap_expect: 3,
        ..options()
    };
    assert_eq!(node.validate(), Err(OptionsError::ExpectWithoutJoin(3)));
    assert_eq!(
        NodeOptions {
            workers: 0,
            ..options()
        }
        .validate(),
        Err(OptionsError::Workers(0))
    );
    assert_eq!(
        NodeOptions {
            control_threads: 0,
            ..options()
        }
        .validate(),
        Err(OptionsError::ControlThreads(0))
    );
}

#[test]
fn a_files_root_must_not_hold_the_nodes_keys() {
    let (mut node, key) = (options(), PathBuf::from("/srv/keys/gossip"));
    node.gossip_key_file = Some(key.clone());
    for (root, holds_key) in [
        ("/srv", true),
        ("/srv/{namespace}", true),
        ("/srv/{namespace}/www", false),
        ("/srv/key", false),
    ] {
        node.files_roots = vec![root.into()];
        let expected = holds_key.then(|| OptionsError::BelowFilesRoot(key.clone()));
        assert_eq!(node.validate().err(), expected, "{root}");
    }
}
