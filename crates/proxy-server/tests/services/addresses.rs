//! Binding and closing the listeners for service calls.

use std::sync::Arc;
use std::time::Duration;

use proxy_server::{ProxyOptions, ServiceListeners, ServiceOptions};
use tokio::net::{TcpListener, TcpStream};

use crate::harness::{Client, TestProxy};
use crate::support::{SERVICES, address_of, get, listeners, name, service_options};

const NO_SERVICES: &str = "kind: Defaults";

fn options(services: &ServiceOptions) -> ProxyOptions {
    ProxyOptions {
        services: Some(services.clone()),
        ..ProxyOptions::default()
    }
}

#[tokio::test]
async fn listeners_exist_only_with_services_and_a_taken_address_is_retried() {
    let mut proxy =
        TestProxy::start_with(options(&service_options(Arc::default())), SERVICES).await;
    let (first, api) = (listeners(&proxy), address_of(&proxy, "api"));
    assert_eq!((first.addresses.len(), &*first.errors), (4, &[][..]));

    proxy.apply(NO_SERVICES).await;
    assert_eq!(*listeners(&proxy), ServiceListeners::default());
    // Binding shows that every worker has closed its copy.
    drop(TcpListener::bind(first.proxy_port.unwrap()).await.unwrap());
    let other = TcpListener::bind(api).await.unwrap();

    assert!(proxy.apply(SERVICES).await.is_empty());
    let blocked = listeners(&proxy);
    assert_eq!(
        (blocked.addresses.len(), blocked.address_of(&name("api"))),
        (3, None)
    );
    let error = format!("the address of service api: {api} is in use; stop the process");
    assert!(
        blocked.errors[0].to_string().starts_with(&error),
        "{blocked:?}"
    );

    drop(other);
    proxy.server.retry_service_listeners().await;
    assert_eq!(listeners(&proxy).addresses, first.addresses);
    assert!(listeners(&proxy).errors.is_empty());
    let mut client = Client::connect(api).await;
    assert_eq!(get(&mut client, "/").await.text(), "no healthy upstream\n");

    proxy.server.drain(Duration::ZERO).await;
    assert!(client.is_closed().await);
    assert!(TcpStream::connect(api).await.is_err());
}

#[tokio::test]
async fn addresses_survive_other_services_and_a_restart() {
    // In a range of 253 addresses, some of this many names collide.
    let services = |numbers: std::ops::Range<u32>| {
        let service = |number| format!("kind: Service\nname: s{number:02}\nports: [18080]\n");
        numbers.map(service).collect::<Vec<_>>().join("---\n")
    };
    let (directory, shared) = (
        tempfile::tempdir().unwrap(),
        service_options(Arc::default()),
    );
    let options = || ProxyOptions {
        data_dir: Some(directory.path().into()),
        ..options(&shared)
    };
    let mut proxy = TestProxy::start_with(options(), &services(30..60)).await;
    let early = listeners(&proxy);
    proxy.apply(&services(0..60)).await;
    let all = listeners(&proxy);
    assert_eq!(all.addresses.len(), 60);
    assert!(
        early
            .addresses
            .iter()
            .all(|(name, ip)| all.addresses[name] == *ip)
    );
    proxy.server.drain(Duration::ZERO).await;

    let mut restarted = TestProxy::start_with(options(), NO_SERVICES).await;
    restarted.apply(&services(0..60)).await;
    assert_eq!(listeners(&restarted).addresses, all.addresses);
    restarted.server.drain(Duration::ZERO).await;

    let unsaved = ProxyOptions {
        data_dir: None,
        ..options()
    };
    let unsaved = TestProxy::start_with(unsaved, &services(0..60)).await;
    assert_ne!(
        listeners(&unsaved).addresses,
        all.addresses,
        "no names collide"
    );
}
