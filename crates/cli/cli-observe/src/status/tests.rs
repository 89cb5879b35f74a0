//! Tests of the text and JSON output of `skein status`.

use cli_base::output::rendered;
use serde_json::json;

use super::*;

fn response() -> v1::StatusResponse {
    let good = v1::NodeStatus {
        name: "n1".into(),
        id: 0x0a,
        role: v1::Role::Leader.into(),
        state: v1::ConfigState::Synced.into(),
        config_revision: 12,
        version: "0.1.0".into(),
        zone: "west".into(),
        labels: [("tier".to_owned(), "edge".to_owned())].into(),
        addresses: Some(v1::Addresses {
            client: "10.0.0.1:2379".into(),
            peer: "10.0.0.1:2380".into(),
            gossip: "10.0.0.1:7946".into(),
            admin: "10.0.0.1:9901".into(),
        }),
        listeners: vec![v1::ListenerStatus {
            name: "edge".into(),
            bind: "0.0.0.0:8080".into(),
            state: v1::ListenerState::Listening.into(),
            fault: String::new(),
        }],
        warnings: vec![v1::Warning {
            about: "name api.test:80".into(),
            fault: "timed out; no addresses".into(),
        }],
        since: 1_000,
        load_percent: 37,
        ..Default::default()
    };
    let bad = v1::NodeStatus {
        name: "n2".into(),
        role: v1::Role::Follower.into(),
        state: v1::ConfigState::Refused.into(),
        config_revision: 12,
        listeners: vec![v1::ListenerStatus {
            name: "edge".into(),
            bind: "0.0.0.0:8080".into(),
            state: v1::ListenerState::Failed.into(),
            fault: "address in use; stop the other process".into(),
        }],
        refused: vec![v1::Refusal {
            resource: "Cluster api".into(),
            fault: "endpoints: no such host; correct it".into(),
            ..Default::default()
        }],
        store_fault: "the store stopped: no space left on device".into(),
        ..Default::default()
    };
    v1::StatusResponse {
        mesh_id: 0xbeef,
        leader: "n1".into(),
        has_quorum: true,
        config_revision: 12,
        nodes: vec![good, bad],
        answered_by: "n1".into(),
        cluster_version: "0.1".into(),
        downgrade: false,
        live_bytes: 700,
        history_bytes: 90,
        quota_bytes: 1_000,
    }
}

#[test]
fn prints_a_table_followed_by_errors_and_warnings() {
    let (text, _) = rendered(&StatusReport::new(response(), &[], 1_125));
    let expected = "\
mesh 000000000000beef, version 0.1, config revision 12, leader n1, quorum
NODE  ROLE      STATE    SINCE  CONFIG  VERSION  ZONE  CLIENT         LISTENERS
n1    leader    SYNCED   2m     12      0.1.0    west  10.0.0.1:2379  edge 0.0.0.0:8080
n2    follower  REFUSED  -      12      -        -     -              edge 0.0.0.0:8080 (failed)
reported by n1
n1: warning: name api.test:80: timed out; no addresses
n2: Listener edge: address in use; stop the other process
n2: Cluster api: endpoints: no such host; correct it
n2: the store stopped: no space left on device
";
    assert_eq!(text, expected);
}

#[test]
fn json_has_every_field() {
    let (_, json) = rendered(&StatusReport::new(response(), &[], 0));
    let first = json!({
        "name": "n1", "id": "000000000000000a", "role": "leader", "state": "SYNCED",
        "config_revision": 12, "version": "0.1.0", "zone": "west", "labels": {"tier": "edge"},
        "addresses": {
            "client": "10.0.0.1:2379", "peer": "10.0.0.1:2380",
            "gossip": "10.0.0.1:7946", "admin": "10.0.0.1:9901",
        },
        "listeners": [
            {"name": "edge", "bind": "0.0.0.0:8080", "state": "listening", "error": null},
        ],
        "refused": [],
        "warnings": [{
            "subject": "name api.test:80", "message": "timed out; no addresses",
        }],
        "voter_error": null,
        "store_error": null, "since_unix": 1_000, "load_percent": 37,
    });
    assert_eq!(json["nodes"][0], first);
    assert_eq!(json["nodes"][1]["id"], json!(null));
    assert_eq!(
        json["nodes"][1]["store_error"],
        "the store stopped: no space left on device"
    );
    let error = "endpoints: no such host; correct it";
    let refused = json!([{"resource": "Cluster api", "error": error}]);
    assert_eq!(json["nodes"][1]["refused"], refused);
    assert_eq!(json["mesh_id"], "000000000000beef");
    assert_eq!(
        (&json["leader"], &json["has_quorum"]),
        (&json!("n1"), &json!(true))
    );
    assert_eq!(
        (&json["config_revision"], &json["reported_by"]),
        (&json!(12), &json!("n1"))
    );
    assert_eq!(
        (&json["cluster_version"], &json["downgrade"]),
        (&json!("0.1"), &json!(false))
    );
    assert_eq!(
        (
            &json["live_bytes"],
            &json["history_bytes"],
            &json["quota_bytes"]
        ),
        (&json!(700), &json!(90), &json!(1_000))
    );
}

#[test]
fn reports_quorum_bootstrap_quota_and_downgrade_states() {
    let alone = v1::StatusResponse {
        leader: String::new(),
        has_quorum: false,
        ..response()
    };
    let (text, json) = rendered(&StatusReport::new(alone, &[], 0));
    assert!(text.contains("leader none, NO QUORUM"), "{text}");
    assert_eq!(json["leader"], json!(null));

    let unformed = v1::StatusResponse {
        mesh_id: 0,
        ..response()
    };
    let (text, json) = rendered(&StatusReport::new(unformed, &[], 0));
    assert!(text.starts_with("no mesh yet: n1 is waiting"), "{text}");
    assert_eq!(json["mesh_id"], json!(null));

    let filling = v1::StatusResponse {
        live_bytes: 800,
        ..response()
    };
    let (text, _) = rendered(&StatusReport::new(filling, &[], 0));
    assert!(
        text.contains("use 80 % of its quota (800 of 1000 bytes)"),
        "{text}"
    );
    let unknown = v1::StatusResponse {
        quota_bytes: 0,
        ..response()
    };
    let (text, _) = rendered(&StatusReport::new(unknown, &[], 0));
    assert!(
        !text.contains("quota"),
        "an older node does not report it: {text}"
    );

    let held = v1::StatusResponse {
        downgrade: true,
        ..response()
    };
    let (text, _) = rendered(&StatusReport::new(held, &[], 0));
    assert!(text.contains(", version 0.1 (downgrade), "), "{text}");
    let unagreed = v1::StatusResponse {
        cluster_version: String::new(),
        ..response()
    };
    let (_, json) = rendered(&StatusReport::new(unagreed, &[], 0));
    assert_eq!(json["cluster_version"], json!(null));
}

#[test]
fn the_failure_tolerance_is_shown_and_zero_is_a_warning() {
    let mut status = response();
    status.nodes[1].id = 0x0b;
    let (text, json) = rendered(&StatusReport::new(status.clone(), &[0x0a, 0x0b, 0x0c], 0));
    assert!(
        text.contains("warning: the store cannot tolerate"),
        "{text}"
    );
    assert_eq!([&json["voters"], &json["failure_tolerance"]], [3, 0]);

    let third = v1::NodeStatus {
        id: 0x0c,
        ..status.nodes[1].clone()
    };
    status.nodes.push(third);
    let (text, _) = rendered(&StatusReport::new(status, &[0x0a, 0x0b, 0x0c], 0));
    assert!(text.contains("\n1 of 3 voters may fail"), "{text}");
}
