//! Tests of `oidc` through the proxy. The system check `oidc_login` has a real browser and store.

mod profiles;
mod recipes;

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::join_all;
use mesh_report::report::ChangeChecks;
use parking_lot::Mutex;
use proxy_config::compiled::CompiledConfig;
use proxy_filters::session_store::{Operation, Outcome, SessionId, SessionStore, StoreCall};
use proxy_server::{ChangedLogins, ProxyOptions};
use serde_json::{Value, json};

use crate::harness::TIMEOUT;
use crate::jwt::Issuer;
use crate::support::{Gateway, PROTOCOLS, Protocol, Reply, Server, body, with_host};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const PAGE: &str = "//other.test/a%20b?c=d";

#[derive(Default)]
struct Store(Mutex<HashMap<Option<SessionId>, Outcome>>);

impl SessionStore for Store {
    fn call<'a>(&'a self, _: &'a [u8], operation: Operation) -> StoreCall<'a> {
        let mut all = self.0.lock();
        if let Operation::End(id) = operation {
            all.entry(None).or_default().ended.push(id);
            let last = all.remove(&Some(id)).unwrap_or_default();
            return Box::pin(std::future::ready(Ok(last)));
        }
        let state = match operation {
            Operation::Get(id) | Operation::Swap(id, ..) => all.entry(Some(id)).or_default(),
            Operation::End(_) | Operation::ListEnded(_) => all.entry(None).or_default(),
        };
        match operation {
            Operation::Swap(_, revision, value) if revision == state.revision => {
                (state.revision, state.value) = (revision + 1, value);
            }
            _ => {}
        }
        Box::pin(std::future::ready(Ok(state.clone())))
    }
}

/// Its ID token is the authorization code. The first access token lasts a second.
struct Provider {
    issuer: Issuer,
    server: Server,
    store: Arc<dyn SessionStore>,
    userinfo: bool,
}

impl Provider {
    async fn start() -> Self {
        let issuer = Issuer::new();
        let keys: Value = serde_json::from_str(&issuer.key_set()).unwrap();
        let server = Server::start(move |request| {
            let url = format!("http://{}", request.headers()["host"].to_str().unwrap());
            let form = str::from_utf8(request.body()).unwrap();
            let response = match request.uri().path() {
                "/me" if request.headers()["authorization"] == "Bearer first" => {
                    json!({ "sub": "ann", "email": "dropped@later.test" })
                }
                "/me" => json!({ "sub": "ann" }),
                "/keys" => keys.clone(),
                "/token" if form.contains("refresh_token=") => {
                    json!({ "access_token": "second", "expires_in": "3600" })
                }
                "/token" if form.contains("code=invalid_") => {
                    json!({ "error": parameter(form, "code") })
                }
                "/token" => json!({
                    "access_token": "first", "expires_in": 1, "refresh_token": "r",
                    "id_token": parameter(form, "code"),
                }),
                _ => json!({
                    "issuer": url, "authorization_endpoint": format!("{url}/login"),
                    "token_endpoint": format!("{url}/token"), "jwks_uri": format!("{url}/keys"),
                    "userinfo_endpoint": format!("{url}/me"),
                }),
            };
            let status: u16 = if response["error"].is_null() {
                200
            } else {
                400
            };
            let head = http::Response::builder().status(status);
            std::future::ready(head.body(body(response.to_string())).unwrap())
        });
        Self {
            issuer,
            server: server.await,
            store: Arc::new(Store::default()),
            userinfo: true,
        }
    }

    async fn node(&self, filter_name: &str) -> Gateway {
        let yaml = with_host(&format!(
            "filters: [{{ name: {filter_name}, oidc: {{ issuer: 'http://{}', client_id: app, \
             cookie_secret: {{ secret: login, key: cookie }}, forward_access_token: true, \
             userinfo: {}, claims_to_headers: {{ sub: x-user, email: x-email, exp: x-exp }} }} }}]\n\
             routes: [{{ files: {{ root: '{ROOT}' }}, to: api }}]\n\
             ---\n{{ kind: Secret, name: login, values: {{ cookie: {} }} }}",
            self.server.address(),
            self.userinfo,
            "k".repeat(32)
        ));
        let options = ProxyOptions {
            files_roots: vec![ROOT.into()],
            ..ProxyOptions::default()
        };
        options.node.realms.connect(&self.store);
        Gateway::start_with(options, Server::ok().await, &yaml).await
    }

    /// The callback for a redirect, with one claim replaced.
    fn callback(&self, redirect: &Reply, signer: &Issuer, claim: &str, value: Value) -> String {
        let url = redirect.header("location");
        let mut claims = json!({
            "iss": format!("http://{}", self.server.address()), "aud": ["app"], "sub": "ann",
            "exp": 1_u64 << 36, "nonce": parameter(url, "nonce"),
        });
        claims[claim] = value;
        format!(
            "/oauth2/callback?code={}&state={}",
            signer.token(&claims),
            parameter(url, "state")
        )
    }
}

fn parameter<'a>(form: &'a str, name: &str) -> &'a str {
    form.split('&')
        .find_map(|it| it.strip_prefix(name)?.strip_prefix('='))
        .unwrap()
}

fn cookies(reply: &Reply) -> String {
    let lines = reply.headers.get_all("set-cookie").iter();
    Vec::from_iter(lines.filter_map(|it| it.to_str().unwrap().split(';').next())).join("; ")
}

async fn get(node: &Gateway, target: &str, cookie: &str) -> Reply {
    node.get(Protocol::Http1, target, &[("cookie", cookie)])
        .await
}

async fn navigate(node: &Gateway) -> Reply {
    node.get(Protocol::Http1, PAGE, &[("accept", "text/html")])
        .await
}

async fn until(holds: impl AsyncFnMut() -> bool) {
    let wait = testkit::Wait {
        timeout: TIMEOUT,
        interval: std::time::Duration::from_millis(50),
    };
    wait.until("the session", holds).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_login_needs_its_own_browser_and_a_valid_token() {
    let provider = Provider::start().await;
    let node = provider.node("oidc").await;
    for protocol in PROTOCOLS {
        node.get(protocol, "/", &[])
            .await
            .assert_rejected(protocol, 401, 16);
    }
    for (mode, accept, status) in [
        ("navigate", "*/*", 303),
        ("same-origin", "text/html", 303),
        ("same-origin", "*/*", 401),
        ("cors", "text/html", 401),
    ] {
        let headers = [("sec-fetch-mode", mode), ("accept", accept)];
        let reply = node.get(Protocol::Http1, "/", &headers).await;
        assert_eq!(reply.status, status, "{headers:?}");
    }
    let redirect = navigate(&node).await;
    let refused = async |target: &str, cookie: &str, reason: &str| {
        let reply = get(&node, target, cookie).await;
        assert_eq!((reply.status, &*cookies(&reply)), (403, ""), "{reason}");
        let line = node.log_line(reply.header("x-request-id")).await;
        assert!(line["details"].to_string().contains(reason), "{line}");
        assert_eq!(line["path"], "/oauth2/callback");
    };
    let browser = cookies(&redirect);
    for (claim, value, reason) in [
        ("iss", json!("other"), "issuer not allowed"),
        ("aud", json!("other"), "audience not allowed"),
        ("azp", json!("other"), "another client"),
        ("nonce", json!("other"), "wrong nonce"),
        ("sub", Value::Null, "missing subject"),
        ("exp", Value::Null, "missing expiration"),
        ("exp", json!(1), "token expired"),
        ("email", json!("n".repeat(18_000)), "request fewer claims"),
    ] {
        refused(
            &provider.callback(&redirect, &provider.issuer, claim, value),
            &browser,
            reason,
        )
        .await;
    }
    let [valid, forged] = [&provider.issuer, &Issuer::new()]
        .map(|it| provider.callback(&redirect, it, "name", Value::Null));
    refused(&forged, &browser, "invalid signature").await;
    refused(&valid, &cookies(&navigate(&node).await), "login cookie").await;
    refused(&format!("{valid}AAAA"), &browser, "invalid state").await;
    refused(&format!("{valid}&iss=other"), &browser, "issuer").await;
    refused(&format!("{valid}&error=denied"), &browser, "denied").await;
    assert!(node.upstream.requests().is_empty());
}

#[tokio::test]
async fn nodes_share_a_session_its_refresh_and_its_logout() {
    let provider = Provider::start().await;
    let (first, second) = (provider.node("oidc").await, provider.node("oidc").await);
    let redirect = navigate(&first).await;
    let target = provider.callback(
        &redirect,
        &provider.issuer,
        "name",
        json!("n".repeat(16_000)),
    );
    let login = get(&second, &target, &cookies(&redirect)).await;
    assert!(
        login
            .header("location")
            .starts_with("http://api.example.com/")
    );
    assert!(login.header("location").ends_with(&PAGE[1..]));
    let cookie = &*format!("a=b; {}", cookies(&login));

    until(async || {
        let replies =
            join_all([&first, &second, &first, &second].map(|it| get(it, "/", cookie))).await;
        replies.iter().for_each(Reply::assert_ok);
        replies.iter().all(|it| !cookies(it).is_empty())
    })
    .await;
    for protocol in PROTOCOLS {
        let headers = [("cookie", cookie), ("x-user", "x"), ("x-email", "x")];
        first.get(protocol, "/", &headers).await.assert_ok();
        let seen = ["cookie", "x-user", "x-email", "authorization"]
            .map(|it| first.upstream.last_header(it).concat());
        assert_eq!(seen, ["a=b", "ann", "", "Bearer second"]);
        // Only the ID token has this claim, and the refresh brought no new one.
        assert_eq!(first.upstream.last_header("x-exp").len(), 1);
    }
    let calls = provider.server.requests();
    assert_eq!(calls.iter().filter(|it| it.uri() == "/token").count(), 2);

    let other = provider.node("other").await;
    let [own, theirs] = [&redirect, &navigate(&other).await]
        .map(|it| cookies(it).split_once("login-").unwrap().0.to_owned());
    assert_eq!(
        get(&other, "/", &cookie.replace(&own, &theirs))
            .await
            .status,
        401
    );
    for (target, header, status) in [
        ("/", ("host", "other.test"), 401),
        ("/oauth2/logout", ("sec-fetch-site", "cross-site"), 403),
        ("/oauth2/logout", ("sec-fetch-site", "same-origin"), 200),
        ("/", ("accept", "*/*"), 401),
    ] {
        let reply = first
            .get(Protocol::Http1, target, &[("cookie", cookie), header])
            .await;
        assert_eq!(reply.status, status, "{header:?}");
    }
    until(async || get(&second, "/", cookie).await.status == 401).await;
}

#[tokio::test]
async fn a_logout_everywhere_ends_the_earlier_sessions_of_one_user() {
    const EVERYWHERE: &str = "/oauth2/logout?everywhere";
    let provider = Provider {
        userinfo: false,
        ..Provider::start().await
    };
    let (first, second) = (provider.node("oidc").await, provider.node("oidc").await);
    let sign_in = async |user: &str| {
        let redirect = navigate(&first).await;
        let target = provider.callback(&redirect, &provider.issuer, "sub", json!(user));
        cookies(&get(&first, &target, &cookies(&redirect)).await)
    };
    let bob = sign_in("bob").await;
    let mut ended = Vec::new();
    // The second round normally starts within the second of the first logout.
    for _ in 0..2 {
        let phone = sign_in("ann").await;
        get(&first, "/oauth2/logout", &sign_in("ann").await)
            .await
            .assert_ok();
        get(&second, "/", &phone).await.assert_ok();
        get(&first, EVERYWHERE, &sign_in("ann").await)
            .await
            .assert_ok();
        assert_eq!(get(&first, "/", &phone).await.status, 401);
        ended.push(phone);
    }
    let later = sign_in("ann").await;
    for cookie in &ended {
        until(async || get(&second, "/", cookie).await.status == 401).await;
        assert_eq!(get(&second, EVERYWHERE, cookie).await.status, 401);
    }
    for cookie in [bob, later] {
        get(&second, "/", &cookie).await.assert_ok();
    }
}

#[tokio::test]
async fn shared_caches_may_not_keep_a_file_behind_the_login() {
    let provider = Provider::start().await;
    let node = provider.node("oidc").await;
    let redirect = navigate(&node).await;
    let callback = provider.callback(&redirect, &provider.issuer, "sub", json!("ann"));
    let first = cookies(&get(&node, &callback, &cookies(&redirect)).await);
    // The response to a refresh has a `Cache-Control` of its own.
    let mut session = String::new();
    until(async || {
        session = cookies(&get(&node, "/", &first).await);
        !session.is_empty()
    })
    .await;
    let reply = get(&node, "/Cargo.toml", &session).await;
    assert_eq!(
        (reply.status, reply.header("cache-control")),
        (200, "private")
    );
}

#[tokio::test]
async fn only_the_provider_can_fail_the_roll_out_of_a_new_login() {
    let provider = Provider::start().await;
    let node = provider.node("oidc").await;
    let config = &node.proxy.previous.as_ref().unwrap().config;
    let logins = ChangedLogins::between(&CompiledConfig::default(), config);
    let redirect = navigate(&node).await;
    let state = parameter(redirect.header("location"), "state");
    // The provider responds to these codes with the error of the same name.
    for (query, failures) in [
        ("error=invalid_scope", 0),
        ("error=unauthorized_client", 0),
        ("code=invalid_grant", 0),
        ("code=invalid_client", 1),
    ] {
        let target = format!("/oauth2/callback?{query}&state={state}");
        for _ in 0..2 {
            assert_eq!(get(&node, &target, &cookies(&redirect)).await.status, 403);
        }
        let mut results = ChangeChecks::default();
        logins.report(&node.proxy.server, &mut results);
        assert_eq!(results.failed.len(), failures, "{query}");
    }
}
