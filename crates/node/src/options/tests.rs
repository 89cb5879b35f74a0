//! The rules among the settings, each with the text of its refusal.

use super::*;
use crate::PortAddresses;

fn options() -> NodeOptions {
    NodeOptions::new("n1".parse().unwrap())
}

#[test]
fn the_defaults_stand() {
    assert_eq!(options().validate(), Ok(()));
}

#[test]
fn plain_text_stays_on_loopback_unless_asked_for() {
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
    assert_eq!(node.validate(), Ok(()), "TLS is no plain text");
}

#[test]
fn half_of_tls_is_none() {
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
            "--client-{given}-file needs --client-{missing}-file, too; give both, or none"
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
fn the_published_gossip_key_stays_on_loopback() {
    let lan: SocketAddr = "192.0.2.1:7946".parse().unwrap();
    let mut node = options();
    node.addresses.gossip = PortAddresses::at(lan);
    assert_eq!(node.validate(), Err(OptionsError::NoGossipKey(lan.into())));
    node.gossip_key_file = Some("gossip.key".into());
    assert_eq!(node.validate(), Ok(()));
}

#[test]
fn an_address_that_others_are_told_is_no_wildcard() {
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
fn the_admin_port_may_be_exposed_without_its_config() {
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
fn limits_that_nobody_could_mean_are_refused() {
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
        "--quota 7B: give at least 1MiB, or 0B for the default"
    );
}

#[test]
fn snapshots_are_kept_and_lie_elsewhere() {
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
fn several_founders_need_to_find_each_other() {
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
