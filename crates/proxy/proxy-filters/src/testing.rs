//! Support for the unit tests of filters: a request without a proxy, and a compiled config.
//! A staged node also asks an authorization service about such a request.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderName, Method, Version};
use http_head::{HeaderList, Value};
use proxy_config::compiled::{CompiledConfig, ResourceName, Route, TargetNode};
use proxy_config::filter::FilterConfig;
use proxy_config::{Conditions, ConfigSet, RequestView, TextHeaders};
use tls::PeerIdentity;
use tokio::time::Instant;

use crate::api::body::BodyChunk;
use crate::api::factory::{ClusterClient, FilterFactory, WorkerContext};
use crate::api::filter::{Decision, LocalFuture};
use crate::api::log::FilterLog;
use crate::api::metrics::{Metric, MetricSink, MetricValue};
use crate::api::reply::Reply;
use crate::api::request::{Claims, InvalidEdit, Request, RequestEdit};

/// Compiles one entry of `filters`, such as `cors: {}`, in a virtual host. `resources` is YAML with
/// whatever it refers to.
pub fn compile_filter(entry: &str, resources: &str) -> Arc<FilterConfig> {
    let config = compile(&format!("{{ {entry} }}"), resources);
    let filter = config.filters.iter().next();
    filter.expect("the config has a filter").clone()
}

fn compile(filters: &str, resources: &str) -> Arc<CompiledConfig> {
    let yaml = format!(
        "{{ kind: Listener, name: web, bind: ':8080', protocol: http }}\n---\n\
         {{ kind: VirtualHost, name: api, domains: ['*'], filters: [{filters}], \
         routes: [{{ respond: {{ status: 200 }} }}] }}\n---\n{resources}"
    );
    let mut set = ConfigSet::default();
    for resource in proxy_config::parse_documents("test", &yaml).expect("valid resources") {
        set.insert(resource);
    }
    let target = TargetNode {
        node: "test".parse().expect("a valid name"),
        labels: BTreeMap::new(),
        proxy_ip: Ipv4Addr::LOCALHOST.into(),
    };
    let validated = proxy_config::validate_config(&set).expect("a valid config");
    validated.compile(&target, None, Default::default()).config
}

/// Waits for a decision, and returns the reply if there is one.
pub async fn resolve(mut decision: Decision<'_>) -> Option<Box<Reply>> {
    loop {
        decision = match decision {
            Decision::Continue => return None,
            Decision::Reply(reply) => return Some(reply),
            Decision::Wait(future) => future.await,
        };
    }
}

/// Worker 0, whose calls to clusters `respond` handles.
pub fn worker(
    respond: impl AsyncFn(ResourceName, http::Request<Bytes>) -> CallResult + 'static,
) -> WorkerContext {
    WorkerContext {
        index: 0,
        clusters: Rc::new(MockClusters(Rc::new(respond))),
    }
}

/// Worker 0, for a filter that calls no cluster.
pub fn worker_without_clusters() -> WorkerContext {
    worker(async |name, _| Err(proxy_client::Error::Failed(format!("no cluster {name}"))))
}

/// The result of a call to a cluster.
pub type CallResult = Result<proxy_client::Response, proxy_client::Error>;

struct MockClusters<F>(Rc<F>);

impl<F> ClusterClient for MockClusters<F>
where
    F: AsyncFn(ResourceName, http::Request<Bytes>) -> CallResult + 'static,
{
    fn send(
        &self,
        cluster: &ResourceName,
        request: http::Request<Bytes>,
        _: proxy_client::Limits,
    ) -> LocalFuture<'static, CallResult> {
        let (respond, cluster) = (self.0.clone(), cluster.clone());
        Box::pin(async move { respond(cluster, request).await })
    }
}

/// A filter's metrics, with keys such as `filter_requests result=denied`.
pub fn metrics(factory: &dyn FilterFactory) -> BTreeMap<String, MetricValue> {
    struct Sink(BTreeMap<String, MetricValue>);

    impl MetricSink for Sink {
        fn report(
            &mut self,
            metric: &'static Metric,
            labels: &[(&'static str, &str)],
            value: MetricValue,
        ) {
            let labels: String = labels
                .iter()
                .map(|(name, value)| format!(" {name}={value}"))
                .collect();
            self.0.insert(format!("{}{labels}", metric.name), value);
        }
    }

    let mut sink = Sink(BTreeMap::new());
    factory.metrics(&mut sink);
    sink.0
}

/// A request whose every part a test can set. The fields are the results of [`Request`]'s methods.
#[derive(Debug)]
#[expect(missing_docs, reason = "`Request` documents them")]
pub struct TestRequest {
    pub method: Method,
    pub host: String,
    pub path: String,
    pub query: String,
    pub headers: HeaderList,
    pub is_grpc: bool,
    pub body_length: Option<u64>,
    pub body_prefix: Option<BodyChunk>,
    pub client_ip: IpAddr,
    pub peer_identity: Option<PeerIdentity>,
    pub route: Arc<Route>,
    pub cluster: Option<ResourceName>,
    pub started: Instant,
    pub claims: Option<Rc<Claims>>,
    pub log: RefCell<FilterLog>,
}

thread_local! {
    static ROUTE: Arc<Route> = {
        let config = compile("", "");
        let router = config.listeners.values().find_map(|listener| listener.router());
        let view = RequestView {
            host: "example.com",
            path: "/",
            query: "",
            method: "GET",
            headers: &TextHeaders::default(), client: None,
        };
        let found = router.and_then(|router| router.route(&[], &view));
        found.expect("the route matches everything").route.clone()
    };
}

impl TestRequest {
    /// A request to `example.com` from 192.0.2.1, without a body.
    pub fn new(method: Method, target: &str, headers: &[(&str, &str)]) -> Self {
        let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
        let mut map = HeaderList::new();
        for (name, value) in headers {
            let name: HeaderName = name.parse().expect("a header name");
            map.append(name, Value::new(value.as_bytes()).expect("a header value"));
        }
        Self {
            method,
            host: "example.com".into(),
            path: path.into(),
            query: query.into(),
            headers: map,
            is_grpc: false,
            body_length: Some(0),
            body_prefix: None,
            client_ip: Ipv4Addr::new(192, 0, 2, 1).into(),
            peer_identity: None,
            route: ROUTE.with(Arc::clone),
            cluster: None,
            started: Instant::now(),
            claims: None,
            log: RefCell::default(),
        }
    }
}

impl Request for TestRequest {
    fn method(&self) -> &Method {
        &self.method
    }

    fn version(&self) -> Version {
        Version::HTTP_11
    }

    fn scheme(&self) -> &'static str {
        "http"
    }

    fn host(&self) -> &str {
        &self.host
    }

    fn path(&self) -> &str {
        &self.path
    }

    fn forwarded_path(&self) -> &str {
        &self.path
    }

    fn query(&self) -> &str {
        &self.query
    }

    fn edit(&mut self, edit: RequestEdit<'_>) -> Result<(), InvalidEdit> {
        match edit {
            RequestEdit::Method(name) => self.method = name.parse().map_err(|_| InvalidEdit)?,
            RequestEdit::Host(host) => self.host = host.into(),
            RequestEdit::PathAndQuery(target) => {
                let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
                (self.path, self.query) = (path.into(), query.into());
            }
        }
        Ok(())
    }

    fn headers(&self) -> &HeaderList {
        &self.headers
    }

    fn headers_mut(&mut self) -> &mut HeaderList {
        &mut self.headers
    }

    fn remove_header(&mut self, name: &HeaderName) {
        self.headers.remove(name);
        self.headers.remove(name.as_str().replace('-', "_"));
    }

    fn matches(&self, conditions: &Conditions) -> bool {
        let headers = self.headers.iter();
        let headers =
            headers.map(|(name, value)| (name.as_str(), String::from_utf8_lossy(value.as_bytes())));
        let view = RequestView {
            host: &self.host,
            path: &self.path,
            query: self.query.strip_prefix('?').unwrap_or_default(),
            method: self.method.as_str(),
            headers: &headers.collect::<TextHeaders>(),
            client: Some(self.client_ip),
        };
        conditions.check(&view).is_ok()
    }

    fn is_grpc(&self) -> bool {
        self.is_grpc
    }

    fn body_length(&self) -> Option<u64> {
        self.body_length
    }

    fn body_prefix(&self) -> Option<&BodyChunk> {
        self.body_prefix.as_ref()
    }

    fn client_ip(&self) -> IpAddr {
        self.client_ip
    }

    fn peer_address(&self) -> SocketAddr {
        (self.client_ip, 50_000).into()
    }

    fn local_address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, 8080).into()
    }

    fn is_tls(&self) -> bool {
        self.peer_identity.is_some()
    }

    fn peer_identity(&self) -> Option<&PeerIdentity> {
        self.peer_identity.as_ref()
    }

    fn route(&self) -> &Route {
        &self.route
    }

    fn cluster(&self) -> Option<&ResourceName> {
        self.cluster.as_ref()
    }

    fn id(&self) -> &str {
        "request-1"
    }

    fn started(&self) -> Instant {
        self.started
    }

    fn claims(&self) -> Option<&Rc<Claims>> {
        self.claims.as_ref()
    }

    fn set_claims(&mut self, claims: Rc<Claims>) {
        self.claims = Some(claims);
    }

    fn log(&self) -> RefMut<'_, FilterLog> {
        self.log.borrow_mut()
    }
}
