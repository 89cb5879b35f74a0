//! Runs the manual's recipe for each provider against its profile, and variations of one recipe.

use std::sync::Arc;

use futures_util::future::join_all;
use parking_lot::Mutex;
use proxy_filters::session_store::SessionStore;
use proxy_server::ProxyOptions;
use serde_json::json;

use super::profiles::{Mock, OKTA, PROFILES, Profile, SECRET};
use super::{Store, cookies, get, navigate, parameter, until};
use crate::support::{Gateway, Protocol, Reply, Server, guide_example, with_host};

const RECIPES: &str = include_str!("../../../../../../docs/traffic/filters/oidc-providers.md");
const ALLOW: &str = "allow: [claims: { groups: staff }]";

struct Site {
    node: Gateway,
    mock: Arc<Mutex<Mock>>,
    yaml: String,
    server: Server,
    store: Option<Arc<dyn SessionStore>>,
}

impl Site {
    async fn start(profile: Profile) -> Self {
        let (mock, server) = Mock::start(profile).await;
        let (_, section) = RECIPES
            .split_once(&format!("## {}\n", profile.name))
            .unwrap();
        let recipe = guide_example(section);
        assert!(
            !recipe.contains("http://"),
            "every URL must lead to the mock"
        );
        let yaml = with_host(&format!(
            "{}routes: [{{ match: {{ path: /open }}, skip_filters: [oidc, authorize], to: api }}, \
             {{ to: api }}]\n---\n\
             {{ kind: Secret, name: login, values: {{ client: '{SECRET}', cookie: {} }} }}",
            recipe.replace("https://", &format!("http://{}/", server.address())),
            "k".repeat(32)
        ));
        let store: Arc<dyn SessionStore> = Arc::new(Store::default());
        let options = ProxyOptions::default();
        options.node.realms.connect(&store);
        let node = Box::pin(Gateway::start_with(options, Server::ok().await, &yaml)).await;
        Self {
            node,
            mock,
            yaml,
            server,
            store: Some(store),
        }
    }

    /// Applies the recipe with one more field of `oidc`, and with other rules.
    async fn vary(&mut self, field: &str, rules: &str) {
        let yaml = self
            .yaml
            .replace("- oidc:", &format!("- oidc:\n      {field}"));
        Box::pin(self.node.apply(&yaml.replace(ALLOW, rules))).await;
    }

    async fn sign_in(&self) -> Reply {
        let redirect = navigate(&self.node).await;
        get(&self.node, &callback(&redirect), &cookies(&redirect)).await
    }

    async fn session(&self) -> String {
        let cookie = cookies(&self.sign_in().await);
        assert_eq!(self.status(&cookie).await, 200, "{}", self.yaml);
        cookie
    }

    async fn status(&self, cookie: &str) -> u16 {
        get(&self.node, "/", cookie).await.status
    }

    /// For each error that `doctor` would list, whether it is a broken set-up.
    fn errors(&self) -> Vec<bool> {
        let errors = self.node.proxy.server.login_errors();
        errors.iter().map(|it| it.is_misconfigured).collect()
    }
}

fn callback(redirect: &Reply) -> String {
    let [code, state] = ["nonce", "state"].map(|it| parameter(redirect.header("location"), it));
    format!("/oauth2/callback?code={code}&state={state}")
}

async fn follow_recipe(profile: Profile) {
    let (site, name) = (Site::start(profile).await, profile.name);
    let redirect = navigate(&site.node).await;
    assert!(
        redirect.header("location").contains(profile.offline),
        "{name}"
    );

    site.mock.lock().error = Some(profile.wrong_secret);
    let refusal = site.sign_in().await;
    assert!(!String::from_utf8_lossy(&refusal.body).contains("words"));
    assert_eq!(site.node.results("oidc", "failed"), 1, "{name}");
    assert_eq!(site.errors(), [true], "{name}");
    let cause = site.node.proxy.server.login_errors().remove(0).cause;
    assert!(
        cause.contains(r"own <words>\r\n") && !cause.contains("hush"),
        "{cause}"
    );

    site.mock.lock().error = None;
    let logout = get(&site.node, "/oauth2/logout", &site.session().await).await;
    let url = logout.header("location");
    match profile.logout_query {
        Some(query) => assert!(url.contains(&format!("/logout?{query}")), "{name}: {url}"),
        None => assert_eq!(logout.status, 200, "{name}"),
    }
    until(async || site.mock.lock().revocations == usize::from(profile.sees_revocation)).await;

    let cookie = site.session().await;
    site.mock.lock().error = Some(profile.removed_user);
    until(async || site.status(&cookie).await == 401).await;
    assert!(site.errors().is_empty(), "{name}");

    site.mock.lock().error = None;
    site.mock.lock().claims = json!({});
    assert_eq!(
        site.status(&cookies(&site.sign_in().await)).await,
        403,
        "{name}"
    );
}

#[tokio::test]
async fn each_recipe_works_with_its_profile() {
    assert_eq!(RECIPES.matches("\n## ").count(), PROFILES.len());
    join_all(PROFILES.map(|it| Box::pin(follow_recipe(it)))).await;
}

#[tokio::test]
async fn an_outage_extends_a_session_only_by_max_stale() {
    let mut site = Site::start(OKTA).await;
    let cookie = site.session().await;
    site.mock.lock().error = Some((500, "unknown_error"));
    let mut postponed = String::new();
    until(async || {
        let reply = get(&site.node, "/", &cookie).await;
        reply.assert_ok();
        postponed = cookies(&reply);
        !postponed.is_empty() && site.node.results("oidc", "stale") > 0
    })
    .await;
    assert_eq!(site.errors(), [false]);
    assert!(
        !site.node.proxy.server.login_errors()[0]
            .cause
            .contains("hush")
    );
    site.vary("max_stale: 0s", ALLOW).await;
    assert_eq!(site.status(&cookie).await, 503);
    assert_eq!(site.status(&postponed).await, 503);
    drop(site.store.take());
    until(async || site.status(&cookie).await == 401).await;
}

#[tokio::test]
async fn a_later_rule_on_a_dropped_claim_fails_closed() {
    const DENY: &str = "deny: [claims: { team: guests }]";
    for (field, bytes) in [("keep_claims: [groups]", 8_000), ("", 30_000)] {
        let mut site = Site::start(OKTA).await;
        site.vary(field, ALLOW).await;
        site.mock.lock().claims["team"] = "t".repeat(bytes).into();
        let cookie = site.session().await;
        assert!(cookie.len() < 1_000);
        site.vary(field, DENY).await;
        assert_eq!(site.status(&cookie).await, 403);
        site.vary("keep_claims: [team]", DENY).await;
        assert_eq!(site.status(&cookie).await, 401);
        site.mock.lock().claims["team"] = "staff".into();
        site.session().await;
    }
}

#[tokio::test]
async fn a_route_that_skips_the_login_gets_none_of_its_cookies() {
    let site = Site::start(OKTA).await;
    let cookie = format!("a=b; {}; c=d", site.session().await);
    get(&site.node, "/open", &cookie).await.assert_ok();
    assert_eq!(site.node.upstream.last_header("cookie"), ["a=b; c=d"]);
}

#[tokio::test]
async fn a_login_returns_to_a_long_url_and_can_start_again_in_another_browser() {
    let site = Site::start(OKTA).await;
    let html = [("accept", "text/html")];
    let page = format!("/board?q={}", "x".repeat(2_000));
    let redirect = site.node.get(Protocol::Http1, &page, &html).await;
    assert!(redirect.header("location").len() < 1_000);
    let back = get(&site.node, &callback(&redirect), &cookies(&redirect)).await;
    assert!(back.header("location").ends_with(&page));

    let redirect = site.node.get(Protocol::Http1, "/p?a&b", &html).await;
    let refusal = get(&site.node, &callback(&redirect), "a=b").await;
    let link = r#"href="http://api.example.com/p?a&amp;b""#;
    assert_eq!(refusal.status, 403);
    assert!(String::from_utf8_lossy(&refusal.body).contains(link));
}

#[tokio::test]
async fn overrides_replace_what_discovery_names() {
    let mut site = Site::start(OKTA).await;
    let url = format!("http://{}/other", site.server.address());
    site.vary(&format!("endpoints: {{ authorization: '{url}' }}"), ALLOW)
        .await;
    assert!(
        navigate(&site.node)
            .await
            .header("location")
            .starts_with(&url)
    );
    site.vary(&format!("discovery_url: '{url}'"), ALLOW).await;
    assert_eq!(navigate(&site.node).await.status, 503);
    assert_eq!(site.errors(), [true]);
}

#[tokio::test]
async fn an_ambiguous_refusal_of_a_login_is_a_warning() {
    let site = Site::start(OKTA).await;
    for (code, errors) in [("invalid_grant", vec![]), ("invalid_request", vec![false])] {
        site.mock.lock().error = Some((400, code));
        assert_eq!(site.sign_in().await.status, 403);
        assert_eq!(site.errors(), errors, "{code}");
    }
}
