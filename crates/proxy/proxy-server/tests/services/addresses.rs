//! Binding and closing the listeners for service calls.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use proxy_server::CallerNetwork::Shared;
use proxy_server::{ProxyOptions, ServiceListeners, ServiceOptions};
use tokio::net::{TcpListener, TcpStream};

use crate::harness::{Client, TestProxy};
use crate::support::{SERVICES, address_of, get, listeners, open_address, service_options};

const NO_SERVICES: &str = "kind: Defaults";

fn options(services: &ServiceOptions) -> ProxyOptions {
    ProxyOptions {
        services: Some(services.clone()),
        ..ProxyOptions::default()
    }
}

/// Opens the addresses of the services with these numbers.
async fn open(proxy: &TestProxy, numbers: Range<u32>) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for number in numbers {
        addresses.push(address_of(proxy, &format!("s{number:02}")).await);
    }
    addresses
}

#[tokio::test]
async fn the_proxy_port_is_privileged_if_it_can_be_and_never_moves() {
    let services = service_options(Arc::default());
    let ip = services.range.first();
    let other = match TcpListener::bind((ip, 949)).await {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            TcpListener::bind((ip, 7949)).await
        }
        bound => bound,
    };
    let other = other.unwrap();
    let expected = other.local_addr().unwrap();
    let mut proxy = TestProxy::start_with(options(&services), SERVICES).await;
    assert_eq!(listeners(&proxy).proxy_port, None);

    drop(other);
    proxy.server.retry_service_listeners().await;
    assert_eq!(listeners(&proxy).proxy_port, Some(expected));

    proxy.apply(NO_SERVICES).await;
    assert_eq!(*listeners(&proxy), ServiceListeners::default());
    // Binding shows that every worker has closed its socket.
    TcpListener::bind(expected).await.unwrap();
}

#[tokio::test]
async fn an_address_is_bound_only_on_request() {
    let services = service_options(Arc::default());
    let mut proxy = TestProxy::start_with(options(&services), SERVICES).await;
    assert!(listeners(&proxy).addresses.is_empty());
    let api = address_of(&proxy, "api").await;
    assert_eq!(open_address(&proxy, Shared, "absent", None).await, None);
    assert_eq!(listeners(&proxy).addresses.len(), 1);

    proxy.apply(NO_SERVICES).await;
    let other = TcpListener::bind(api).await.unwrap();
    assert!(proxy.apply(SERVICES).await.is_empty());
    assert_eq!(open_address(&proxy, Shared, "api", None).await, None);
    let error = format!("the address of service api: {api} is in use; stop the process");
    assert!(listeners(&proxy).errors[0].to_string().starts_with(&error));

    // The other program can restart.
    drop(other);
    proxy.server.retry_service_listeners().await;
    proxy.apply(SERVICES).await;
    drop(TcpListener::bind(api).await.unwrap());

    assert_eq!(address_of(&proxy, "api").await, api);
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
    let services = |numbers: Range<u32>| {
        let service = |number: u32| format!("kind: Service\nname: s{number:02}\nports: [18080]\n");
        numbers.map(service).collect::<Vec<_>>().join("---\n")
    };
    let (directory, shared) = (
        tempfile::tempdir().unwrap(),
        service_options(Arc::default()),
    );
    let saved = |services: &ServiceOptions| ProxyOptions {
        data_dir: Some(directory.path().into()),
        ..options(services)
    };
    let mut proxy = TestProxy::start_with(saved(&shared), &services(30..60)).await;
    let early = open(&proxy, 30..60).await;
    proxy.apply(&services(0..60)).await;
    assert_eq!(open(&proxy, 30..60).await, early);
    let opened = listeners(&proxy);
    proxy.server.drain(Duration::ZERO).await;

    let mut restarted = TestProxy::start_with(saved(&shared), NO_SERVICES).await;
    restarted.apply(&services(0..60)).await;
    assert_eq!(listeners(&restarted).addresses, opened.addresses);
    let all = open(&restarted, 0..60).await;
    restarted.server.drain(Duration::ZERO).await;

    let unsaved = TestProxy::start_with(options(&shared), &services(0..60)).await;
    assert_ne!(open(&unsaved, 0..60).await, all, "no names collide");
    unsaved.server.drain(Duration::ZERO).await;

    let no_dns = ServiceOptions {
        has_dns: false,
        ..shared
    };
    let no_dns = TestProxy::start_with(saved(&no_dns), &services(0..60)).await;
    assert_eq!(open_address(&no_dns, Shared, "s00", None).await, None);
    assert!(listeners(&no_dns).addresses.is_empty());
}
