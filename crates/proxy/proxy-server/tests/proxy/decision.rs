//! Sends generated requests through generated configs, and compares what the proxy does with
//! `explain`, `expect`, the replay and the access analysis.
//!
//! `SKEIN_DECISIONS=10000` is the full size. Each config has its own seed, which a failure prints.

mod client;
mod generate;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_report::report::{Effect, ImpactRow, Outcome};
use proxy_config::compiled::{Cluster, CompiledConfig, Endpoint, Route};
use proxy_config::{ConfigSet, parse_documents, validate_config};
use proxy_inspect::access::opened;
use proxy_inspect::explain::{
    EndpointHealth, ExplainRequest, LiveState, PageState, explain, explain_live,
};
use proxy_server::{FileRoots, ProxyOptions};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tempfile::TempDir;

use crate::harness::{Backend, TestProxy, compiled, fresh_address, status};
use crate::pki::Authority;
use client::{Client, Observed, UPSTREAM_STATUS};
use generate::{Action, HOST, Request, SERVER_NAMES, Site};

const REQUESTS_PER_CONFIG: u64 = 10;

/// What a node adds to `explain`, as far as it decides a request.
struct Disk(Arc<FileRoots>);

impl LiveState for Disk {
    fn maintenance_page(&self, route: &Route) -> Option<PageState> {
        self.0.maintenance_page(route)
    }

    fn health(&self, _: &Cluster, _: &Endpoint) -> EndpointHealth {
        EndpointHealth::default()
    }

    fn cluster(&self, cluster: &Arc<Cluster>) -> Arc<Cluster> {
        cluster.clone()
    }

    fn unused(&self, _: &Cluster) -> Vec<String> {
        Vec::new()
    }
}

struct Fixture {
    proxy: TestProxy,
    /// Has the file `b`, and the maintenance pages `down.html` and `empty.html`.
    root: TempDir,
    /// The fields that `LISTENER` stands for.
    listener: String,
    clusters: String,
    client: Client,
    _authority: Authority,
    _backend: Backend,
}

impl Fixture {
    async fn start() -> Self {
        let backend = Backend::http(|request| match request.header("upgrade")[..] {
            ["other"] => b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: other\r\n\r\n".into(),
            _ => status(UPSTREAM_STATUS, ""),
        });
        let backend = backend.await;
        let root = TempDir::new().unwrap();
        for (name, text) in [("b", "b"), ("down.html", "down"), ("empty.html", "")] {
            std::fs::write(root.path().join(name), text).unwrap();
        }
        let (address, authority) = (fresh_address(), Authority::new());
        let listener = format!(
            "kind: Listener, name: edge, bind: '{address}', protocol: http, \
             tls: {{mode: optional, certificates: [{}]}}",
            authority.issue("edge", &SERVER_NAMES).yaml()
        );
        let options = ProxyOptions {
            workers: 1,
            files_roots: vec![root.path().to_owned()],
            ..ProxyOptions::default()
        };
        Self {
            proxy: TestProxy::start_with(options, &format!("{{{listener}}}")).await,
            root,
            listener,
            clusters: cluster_documents(backend.address),
            client: Client::new(address, &authority),
            _authority: authority,
            _backend: backend,
        }
    }

    fn yaml(&self, site: &str) -> String {
        let site = site.replace("ROOT", self.root.path().to_str().unwrap());
        format!("{}\n---\n{site}", self.clusters).replace("LISTENER", &self.listener)
    }

    fn set(&self, site: &str) -> ConfigSet {
        let documents = parse_documents("test", &self.yaml(site));
        documents.unwrap().into_iter().collect()
    }

    async fn send(&self, config: &Arc<CompiledConfig>, request: &Request) -> Observed {
        self.proxy.server.apply(config.clone()).await;
        self.client.send(request).await
    }

    /// Runs the cases of one config. Returns the statuses that occurred.
    async fn check(&self, seed: u64, differences: &mut Vec<String>) -> Vec<u16> {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let site = Site::generate(rng);
        let config = compiled(&self.yaml(&site.yaml("")));
        let permissive = compiled(&self.yaml(&site.permissive_yaml()));
        let unsampled =
            compiled(&self.yaml("{LISTENER}\n---\n{kind: Defaults, traffic_sample: false}"));
        let (mut cases, mut found) = (Vec::new(), Vec::new());
        for _ in 0..REQUESTS_PER_CONFIG {
            let request = Request::generate(rng);
            // This empties the sample, so that the impact is that of one request.
            self.proxy.server.apply(unsampled.clone()).await;
            let is_sampled = self.send(&permissive, &request).await.is_forwarded;
            let impact =
                self.proxy
                    .server
                    .impact(permissive.clone(), config.clone(), Duration::ZERO);
            let rows = impact.await.rows;
            let observed = self.send(&config, &request).await;
            self.proxy.server.file_roots().refresh().await;
            let results = [
                self.check_explain(&config, &request, &observed),
                check_replay(is_sampled, &rows, &observed),
            ];
            let errors = results.into_iter().filter_map(Result::err);
            found.extend(errors.map(|error| format!("{error}\n{request:?}\n{observed:?}")));
            cases.push((request, observed));
        }
        found.extend(self.check_expect(&site, &cases).err());
        found.extend(self.check_access(&site, &cases).err());
        let located = |error| format!("seed {seed}: {error}\n{}", site.yaml(""));
        differences.extend(found.into_iter().map(located));
        cases.iter().map(|(_, observed)| observed.status).collect()
    }

    /// `explain` lists filters and candidate files, but neither runs nor opens them.
    fn check_explain(
        &self,
        config: &CompiledConfig,
        request: &Request,
        observed: &Observed,
    ) -> Result<(), String> {
        // `explain` assumes HTTP/1.1 for an upgrade, and that the server name is the host.
        let has_other_name = request
            .server_name
            .is_some_and(|it| !request.host.starts_with(it));
        if request.is_extended_connect() || (has_other_name && observed.status == 421) {
            return Ok(());
        }
        let headers = request.headers.iter();
        let query = ExplainRequest {
            listener: Some("edge".to_owned()),
            method: request.method.to_owned(),
            headers: Vec::from_iter(headers.map(|&(name, value)| (name.into(), value.into()))),
            client_ip: Some([127, 0, 0, 1].into()),
            ..ExplainRequest::get(&request.url()).unwrap()
        };
        let explanation = explain_live(config, &query, &Disk(self.proxy.server.file_roots()));
        let (outcome, status) = (&explanation.outcome, observed.status);
        let mut filters = explanation.filters.iter();
        let agrees = match observed.route {
            _ if outcome.contains("maintenance") => {
                outcome.ends_with(&format!("respond {status}: maintenance page"))
                    && !observed.is_forwarded
            }
            None if observed.is_forwarded => outcome.contains("matches: forward to"),
            None => outcome.starts_with(&format!("{status}: ")),
            Some(index) if !outcome.starts_with(&format!("routes[{index}] ")) => false,
            Some(_) if observed.is_denied => filters.any(|it| it.type_name == "authorize"),
            Some(_) if observed.is_preflight => filters.any(|it| it.type_name == "cors"),
            // The length is unknown, so `explain` can only list the limit.
            Some(_) if status == 413 && request.is_chunked() => {
                let limit = explanation
                    .chosen
                    .as_ref()
                    .and_then(|it| it.max_request_body);
                outcome.contains("forward to") && limit == Some(4)
            }
            Some(index) if observed.is_forwarded => {
                outcome.contains(&format!("forward to c{index}"))
            }
            Some(_) => match &observed.location {
                Some(url) => outcome.ends_with(&format!("redirect {status} to {url}")),
                None if status == 200 => outcome.contains("; otherwise "),
                None => outcome.contains(&format!("respond {status}")),
            },
        };
        agrees
            .then_some(())
            .ok_or_else(|| format!("explain: {outcome}"))
    }

    /// `expect` asserts the action of the route, whatever responds before it.
    fn check_expect(&self, site: &Site, cases: &[(Request, Observed)]) -> Result<(), String> {
        let (mut right, mut wrong) = (Vec::new(), Vec::new());
        for (request, observed) in cases {
            let route = observed.route.map(|it| (it, site.routes[it].action));
            let result = match (route, &observed.location) {
                // A preflight may borrow a route's filters, which depends on the listener too.
                _ if request.method == "OPTIONS" => continue,
                // So do these rejections.
                (None, _) if observed.status == 421 || request.host != HOST => continue,
                (Some((_, Action::Files)), _) => continue,
                (None, _) if observed.is_forwarded => continue,
                (None, _) => format!("status: {}", observed.status),
                (Some((_, Action::Respond(status))), _) => format!("status: {status}"),
                (Some((_, Action::Redirect)), Some(url)) => {
                    // An expectation knows no listener, and so no TLS.
                    format!("redirect: '{}'", url.replace("https:", "http:"))
                }
                (Some((_, Action::Redirect)), None) => "status: 301".to_owned(),
                (Some((index, _)), _) => format!("to: c{index}"),
            };
            right.push(request.expectation(&result));
            wrong.push(request.expectation("to: old"));
        }
        let set = self.set(&site.yaml(&[&right[..], &wrong[..]].concat().join(", ")));
        let errors = validate_config(&set).err().unwrap_or_default();
        let errors = Vec::from_iter(errors.iter().map(ToString::to_string));
        let fails = |index| errors.iter().any(|it| it.contains(&format!("[{index}]: ")));
        let agrees = errors.len() == wrong.len() && (right.len()..2 * right.len()).all(fails);
        agrees
            .then_some(())
            .ok_or_else(|| format!("expect: {right:#?} {errors:#?}"))
    }

    /// Lifting the denial of one request opens access only on the route that forwards it, and on no
    /// route if another filter still denies it. Adding the denial opens nothing.
    fn check_access(&self, site: &Site, cases: &[(Request, Observed)]) -> Result<(), String> {
        let open = self.set(&site.yaml(""));
        // A rule names a normalized path, and a preflight may borrow another route's filters.
        let cases = cases.iter().filter(|(request, observed)| {
            observed.route.is_some()
                && request.method != "OPTIONS"
                && !request.path.contains(['%', '.', '?'])
        });
        let forwarded = cases.clone().find(|(_, observed)| observed.is_forwarded);
        let denied = cases.clone().find(|(_, observed)| observed.is_denied);
        for (request, observed) in forwarded.into_iter().chain(denied) {
            for is_taken in [true, false] {
                let is_selected = |index| (Some(index) == observed.route) == is_taken;
                let closed = self.set(&site.with_denial(&request.rule(), is_selected).yaml(""));
                let (lifted, added) = (opened(&closed, &open), opened(&open, &closed));
                if lifted.is_empty() == (is_taken && observed.is_forwarded) || !added.is_empty() {
                    return Err(format!(
                        "access: {lifted:?} {added:?}\n{request:?}\n{observed:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

fn cluster_documents(backend: SocketAddr) -> String {
    let names = (0..Site::ROUTES_MAX).map(|index| format!("c{index}"));
    let clusters = names
        .chain(["old".to_owned()])
        .map(|name| format!("{{kind: Cluster, name: {name}, endpoints: ['{backend}']}}"));
    Vec::from_iter(clusters).join("\n---\n")
}

/// The permissive config forwards to `old`, so every request that it has served has one row.
fn check_replay(is_sampled: bool, rows: &[ImpactRow], observed: &Observed) -> Result<(), String> {
    let agrees = match (rows, observed.status) {
        ([], _) => !is_sampled,
        ([row], status @ 400..) => {
            row.effect == Effect::Fails && row.after.starts_with(&status.to_string())
        }
        ([row], 300..) => row.outcome == Outcome::Redirect,
        // The sample may lack the largest bodies, so a lower limit is always a doubt.
        ([row], _) if row.effect == Effect::Unknown => row.after == "max_request_body is lower",
        ([row], _) => {
            let cluster = observed.route.map(|index| format!("Cluster/c{index}"));
            row.effect == Effect::Changes
                && row.after.contains(cluster.as_deref().unwrap_or("Cluster/"))
                    == observed.is_forwarded
        }
        _ => false,
    };
    let describe = |row: &ImpactRow| format!("{:?} {}", row.effect, row.after);
    let rows = Vec::from_iter(rows.iter().map(describe));
    agrees
        .then_some(())
        .ok_or_else(|| format!("replay: {rows:?}"))
}

#[tokio::test]
async fn every_prediction_agrees_with_the_proxy() {
    let cases = std::env::var("SKEIN_DECISIONS").map_or(400, |it| it.parse().unwrap());
    let fixture = Fixture::start().await;
    let (mut differences, mut statuses) = (Vec::new(), BTreeSet::new());
    for seed in 0..cases / REQUESTS_PER_CONFIG {
        statuses.extend(fixture.check(seed, &mut differences).await);
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
    let all = [
        101, 200, 202, 203, 301, 400, 403, 404, 405, 410, 413, 421, 503,
    ];
    assert!(statuses.is_superset(&all.into()), "{statuses:?}");
}

#[tokio::test]
async fn explain_follows_a_maintenance_page_that_comes_and_goes() {
    let fixture = Fixture::start().await;
    let config = compiled(&fixture.yaml(
        "{LISTENER}\n---\n{kind: VirtualHost, name: site, domains: [a.test], \
         routes: [{to: c0, maintenance: {root: ROOT, path: /later.html, status: 200}}]}",
    ));
    let query = ExplainRequest {
        port: None,
        ..ExplainRequest::get("http://a.test/").unwrap()
    };
    let roots = fixture.proxy.server.file_roots();
    let outcome = || explain_live(&config, &query, &Disk(roots.clone())).outcome;
    let forward = "routes[0] matches: forward to c0";
    let unknown = format!("{forward}; respond 200 while the maintenance page exists");
    assert_eq!(outcome(), unknown);

    fixture.proxy.server.apply(config.clone()).await;
    let page = fixture.root.path().join("later.html");
    for (size, status) in [(0, 503), (1, 200), (1 << 20, 200), ((1 << 20) + 1, 503)] {
        std::fs::write(&page, vec![b'x'; size]).unwrap();
        roots.refresh().await;
        let expected = format!("routes[0] matches: respond {status}: maintenance page");
        assert_eq!(outcome(), expected);
    }
    std::fs::remove_file(&page).unwrap();
    roots.refresh().await;
    assert_eq!(outcome(), forward);
}

#[test]
fn an_expectation_of_a_preflight_asserts_the_route_that_it_matches() {
    let site = "{kind: VirtualHost, name: site, domains: [a.test], routes: [\
        {match: {methods: [PUT]}, respond: {status: 202}, filters: [cors: {origins: ['*']}]}, \
        {respond: {status: 410}}], \
        expect: [{get: /, method: OPTIONS, status: 410, \
          headers: {origin: 'https://b.test', access-control-request-method: PUT}}]}";
    let set = parse_documents("test", site).unwrap().into_iter().collect();
    assert_eq!(validate_config(&set).err().unwrap_or_default().len(), 0);
}

#[test]
fn explain_rejects_a_call_whose_escaped_slash_could_evade_a_route() {
    let config = compiled(
        "{kind: Service, name: api}\n---\n\
         {kind: VirtualHost, name: api, domains: [api.skein], routes: [\
           {match: {path_prefix: /a/b}, respond: {status: 403}}, {respond: {status: 202}}]}",
    );
    for (path, outcome) in [("/a%2Fb", "400: the path has"), ("/c%2Fd", "routes[1] ")] {
        let query = ExplainRequest::get(&format!("http://api.skein{path}")).unwrap();
        let found = explain(&config, &query, &|_, _| EndpointHealth::default()).outcome;
        assert!(found.starts_with(outcome), "{path}: {found}");
    }
}

#[tokio::test]
async fn the_replay_guards_an_escaped_slash_with_the_routes_that_the_sample_shows() {
    let fixture = Fixture::start().await;
    let site = |rest: &str| {
        compiled(&fixture.yaml(&format!(
            "{{LISTENER}}\n---\n\
             {{kind: VirtualHost, name: site, domains: [a.test], escaped_slashes: keep, routes: [\
             {{match: {{headers: [{{name: x-team, exact: red}}]}}, to: c0}}, {rest}{{to: c1}}]}}"
        )))
    };
    let (old, new) = (site(""), site("{match: {path_prefix: /a/b}, to: c2}, "));
    let request = Request {
        method: "GET",
        host: HOST,
        path: "/a%2Fb",
        headers: &[("x-team", "red")],
        server_name: None,
        is_http2: false,
    };
    assert!(fixture.send(&old, &request).await.is_forwarded);
    let impact = fixture
        .proxy
        .server
        .impact(old, new.clone(), Duration::ZERO)
        .await;
    assert_eq!((impact.total, &impact.rows[..]), (1, &[][..]));
    assert!(fixture.send(&new, &request).await.is_forwarded);
}

#[tokio::test]
async fn the_replay_refuses_a_file_that_is_protected_under_another_path() {
    let fixture = Fixture::start().await;
    std::fs::write(fixture.root.path().join("index.html"), "home").unwrap();
    let site = |conditions: &str| {
        compiled(&fixture.yaml(&format!(
            "{{LISTENER}}\n---\n{{kind: VirtualHost, name: site, domains: [a.test], routes: [\
             {{match: {{{conditions}}}, respond: {{status: 403}}}}, {{files: {{root: ROOT}}}}]}}"
        )))
    };
    let request = Request {
        method: "GET",
        host: HOST,
        path: "/",
        headers: &[("x-team", "red")],
        server_name: None,
        is_http2: false,
    };
    let (old, new) = (site("path: /other"), site("path: /index.html"));
    assert_eq!(fixture.send(&old, &request).await.status, 200);

    // The sample lacks this header, so a failure would be a false alarm.
    let by_header = site("path: /index.html, headers: [{name: x-team, exact: red, invert: true}]");
    let server = &fixture.proxy.server;
    let rows = server
        .impact(old.clone(), by_header.clone(), Duration::ZERO)
        .await
        .rows;
    assert!(rows.iter().all(|it| it.effect != Effect::Fails), "{rows:?}");

    let rows = server.impact(old, new.clone(), Duration::ZERO).await.rows;
    assert_eq!(fixture.send(&by_header, &request).await.status, 200);
    let observed = fixture.send(&new, &request).await;
    assert_eq!(observed.status, 403);
    assert_eq!(check_replay(true, &rows, &observed), Ok(()));
}
