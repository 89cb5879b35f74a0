//! Tests of who gets a certificate, how long it is kept, and when peers refuse it.

use std::collections::BTreeMap;
use std::sync::Arc;

use control_api::service as api;
use futures_util::FutureExt as _;
use mesh_identity::{
    CERTIFICATE_TTL_DEFAULT, CaKeys, CaRecord, KeyPair, Profile, Removals, Role,
    ServiceCredentials, ServiceSubject, Trust, TrustDomain, unix_now,
};
use model::{ConfigRevision, MeshId, NodeId};
use node_base::options::NodeOptions;
use node_base::state::active_config::ActiveConfig;
use node_trust::identity::founding::server_record;
use proxy_config::compiled::ResourceName;
use proxy_config::{ConfigSet, compile, parse_documents};
use tls::service::{Holder, ServiceCertificates, ServiceId};
use tokio::sync::watch;

use super::hold::Hold;
use super::table::Table;
use super::{issuer, revocation};
use crate::permission::{Candidate, LocalUser, Refusal};

const API: &str = "{ kind: Service, name: api, nodes: { tier: back }, user: ann }";
const API_ELSEWHERE: &str = "{ kind: Service, name: api, nodes: [m9], user: ann }";

fn resources(yaml: &str) -> ConfigSet {
    let mut set = ConfigSet::default();
    for resource in parse_documents("test", yaml).unwrap() {
        set.insert(resource);
    }
    set
}

fn options() -> NodeOptions {
    NodeOptions::new("m1".parse().unwrap())
}

fn active(yaml: &str, revision: u64) -> Arc<ActiveConfig> {
    let compiled = compile(
        &resources(yaml),
        &options().target(),
        None,
        ConfigRevision(revision),
    );
    Arc::new(ActiveConfig::from_disk(compiled, None))
}

fn labels() -> BTreeMap<String, String> {
    [("tier".to_owned(), "back".to_owned())].into()
}

fn user(name: &str) -> LocalUser {
    LocalUser {
        uid: 1000,
        name: Some(name.to_owned()),
        runs_node: false,
    }
}

fn api_id() -> ServiceId {
    ServiceId::service("default", "api")
}

fn holder() -> Holder {
    Holder {
        id: 7,
        name: "m1".to_owned(),
        labels: labels(),
        config_revision: 5,
    }
}

fn ca() -> (CaRecord, CaKeys) {
    CaRecord::generate(TrustDomain::generate(), CERTIFICATE_TTL_DEFAULT, unix_now()).unwrap()
}

fn trust(ca: &CaRecord) -> Trust {
    Trust::new(MeshId(1), 1, ca, [], Removals::default())
}

#[test]
fn issuance_checks_the_user_and_the_labels_that_an_agent_cannot_choose() {
    let mut profile = Profile::of(
        &server_record(&options(), NodeId(1), &KeyPair::generate(), 0),
        None,
    );
    let server = Candidate::of_profile(&profile, &labels());
    profile.role = Role::Agent;
    let agent = Candidate::of_profile(&profile, &labels());
    let authorize = |node, service: Option<&str>, name| {
        let request = api::CertificateRequest {
            service: service.map(|name| api::ServiceName {
                namespace: "default".to_owned(),
                name: name.to_owned(),
            }),
            user: Some(user(name).to_api()),
            ..api::CertificateRequest::default()
        };
        issuer::authorize(&resources(API), node, &request)
    };
    assert_eq!(authorize(&server, Some("api"), "ann"), Ok(api_id()));
    for (node, service, name, expected) in [
        (&agent, Some("api"), "ann", "the node m1 may not run"),
        (
            &server,
            Some("api"),
            "bob",
            "the user bob (uid 1000) may not run",
        ),
        (&server, Some("web"), "ann", "there is no Service `web`"),
        (&server, None, "ann", "no listener of the node m1 routes"),
    ] {
        let refusal = authorize(node, service, name).unwrap_err();
        assert!(refusal.starts_with(expected), "{refusal}");
    }
}

#[test]
fn peers_refuse_a_node_that_was_removed_or_is_no_longer_permitted() {
    let mut trust = trust(&ca().0);
    let accepts = |trust: &Trust, yaml, revision| {
        let active = active(yaml, revision);
        revocation::check(trust, &active.compiled.config, &api_id(), &holder()).is_ok()
    };
    assert!(accepts(&trust, API, 6));
    assert!(!accepts(&trust, API_ELSEWHERE, 6));
    assert!(!accepts(&trust, "{ kind: Service, name: web }", 6));
    assert!(
        accepts(&trust, API_ELSEWHERE, 4),
        "the issuer knew a newer config"
    );

    let mut removed = server_record(&options(), NodeId(1), &KeyPair::generate(), 0);
    removed.id.0 = holder().id;
    trust.removals.add(&removed, 0);
    assert!(!accepts(&trust, API, 6) && !accepts(&trust, API, 4));
}

#[test]
fn a_certificate_is_renewed_while_held_and_kept_while_usable_and_permitted() {
    let ((ca, keys), now) = (ca(), unix_now());
    let (config, tls) = (
        watch::Sender::new(active(API, 5)),
        ServiceCertificates::default(),
    );
    let node = Candidate {
        name: "m1".parse().unwrap(),
        labels: labels(),
    };
    let table = Arc::new(Table::new(tls.clone(), config.subscribe(), Some(node)));
    table.set_trust(Arc::new(trust(&ca)));
    let install = || {
        let key = KeyPair::generate();
        let subject = ServiceSubject {
            id: &api_id(),
            holder: &holder(),
            public_key: &key.public_key(),
        };
        let certificate = ca.issue_to_service(&keys, subject, now).unwrap();
        table.install(ServiceCredentials::new(certificate, key, &trust(&ca)).unwrap());
    };
    let hold = |name| {
        let service = ResourceName {
            namespace: "default".into(),
            name: "api".into(),
        };
        Hold::new(Arc::clone(&table), service, user(name))
    };
    let due = |now| table.needed(now).iter().filter(|it| it.is_due).count();
    let is_kept_at = |now| {
        table.prune(now);
        tls.server(&api_id()).is_ok()
    };
    let tomorrow = now + 25 * 3600;

    let bob = hold("bob");
    assert_eq!(due(now), 0);
    let ann = hold("ann");
    assert_eq!((due(now), ann.usable().now_or_never()), (1, None));
    install();
    assert_eq!(ann.usable().now_or_never(), Some(Ok(())));
    assert!(matches!(
        bob.usable().now_or_never(),
        Some(Err(Refusal::User { .. }))
    ));
    assert_eq!(
        (due(now), due(tomorrow), is_kept_at(tomorrow)),
        (0, 1, true)
    );

    drop((ann, bob));
    assert_eq!(due(tomorrow), 0);
    assert!(is_kept_at(now) && !is_kept_at(tomorrow) && table.is_empty());

    let ann = hold("ann");
    install();
    config.send_replace(active(API_ELSEWHERE, 6));
    assert!(matches!(
        ann.refused().now_or_never(),
        Some(Refusal::Node { .. })
    ));
    assert!(!is_kept_at(now) && table.credentials().is_empty());
}
