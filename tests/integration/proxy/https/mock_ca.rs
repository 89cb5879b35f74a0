//! A small ACME CA that validates HTTP-01 on every node, and can stall, fail and forget.
//!
//! It does not verify signatures; the system checks `pebble` and `step-ca` use real CAs.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use parking_lot::{Mutex, MutexGuard};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, PublicKeyData,
    SignatureAlgorithm, date_time_ymd,
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::harness::get;

/// A running CA. It stops when dropped.
pub(super) struct MockCa {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

pub(super) struct State {
    url: String,
    issuer: CertifiedIssuer<'static, KeyPair>,
    is_stopped: bool,
    /// The thumbprint of each account's key; `None` once it is forgotten.
    pub(super) accounts: Vec<Option<String>>,
    pub(super) orders: Vec<Order>,
    /// Each of these must have the response to a challenge as soon as it is to be validated.
    pub(super) nodes: Vec<SocketAddr>,
    /// The order status in which each of these hosts stalls.
    pub(super) stalls: BTreeMap<&'static str, &'static str>,
    /// Each request as `RESOURCE HOST`.
    requests: Vec<String>,
    /// The responses to the requests that start with each key.
    pub(super) errors: BTreeMap<&'static str, Reply>,
    /// The next request for each of these resources gets a 404.
    pub(super) lagging: Vec<&'static str>,
    /// Requests for this resource take effect, but get a 502.
    pub(super) lost_response: &'static str,
    /// As with a single-use external account, only the first registration succeeds.
    pub(super) is_single_use: bool,
    /// As in step-ca, a failed challenge stays pending. TLS-ALPN-01 is offered too, and succeeds.
    pub(super) stays_pending: bool,
    pub(super) lifetime: Duration,
    /// Offers renewal information (RFC 9773), in which every window has passed.
    pub(super) wants_renewals: bool,
}

#[derive(Default)]
pub(super) struct Order {
    pub(super) host: String,
    /// The payload that created it.
    pub(super) request: Value,
    key_authorization: String,
    pub(super) validation: Option<Result<(), String>>,
    pub(super) certificate: Option<String>,
    pub(super) is_deactivated: bool,
}

#[derive(Clone)]
pub(super) struct Reply {
    status: u16,
    header: String,
    body: String,
}

impl MockCa {
    pub(super) fn start(nodes: Vec<SocketAddr>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let mut root = CertificateParams::default();
        root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let state = Arc::new(Mutex::new(State {
            url: format!("http://{address}"),
            issuer: CertifiedIssuer::self_signed(root, key).expect("a root"),
            is_stopped: false,
            accounts: Vec::new(),
            orders: Vec::new(),
            nodes,
            stalls: BTreeMap::new(),
            requests: Vec::new(),
            errors: BTreeMap::new(),
            lagging: Vec::new(),
            lost_response: "",
            is_single_use: false,
            stays_pending: false,
            lifetime: Duration::from_secs(90 * 24 * 3600),
            wants_renewals: false,
        }));
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if shared.lock().is_stopped {
                    break;
                }
                // A node may be killed in the middle of a request.
                let _ = serve(&stream, &shared);
            }
        });
        Self { address, state }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn directory(&self) -> String {
        format!("http://{}/directory", self.address)
    }

    pub(super) fn root(&self) -> String {
        self.state().issuer.pem()
    }
}

impl Drop for MockCa {
    fn drop(&mut self) {
        self.state.lock().is_stopped = true;
        // Wakes the thread.
        let _ = TcpStream::connect(self.address);
    }
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Ok(());
        }
    }
    assert!(head.contains("user-agent: skein/"), "{head}");
    let length = head
        .lines()
        .find_map(|it| it.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |it| it.parse().expect("a length"))];
    reader.read_exact(&mut body)?;
    let jws: Value = serde_json::from_slice(&body).unwrap_or_default();
    let part = |name| serde_json::from_slice(&decode(&jws[name])).unwrap_or_default();
    let path = head.split(' ').nth(1).expect("a path");
    let mut state = state.lock();
    let Reply {
        status,
        header,
        body,
    } = state.handle(path, &part("protected"), &part("payload"));
    let response = format!(
        "HTTP/1.1 {status} X\r\nreplay-nonce: n\r\nconnection: close\r\n{header}\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes())
}

impl State {
    /// The number of requests that start with `prefix`.
    pub(super) fn count(&self, prefix: &str) -> usize {
        self.requests
            .iter()
            .filter(|it| it.starts_with(prefix))
            .count()
    }

    fn handle(&mut self, path: &str, protected: &Value, payload: &Value) -> Reply {
        if let Some(id) = path.strip_prefix("/renewal-info/") {
            self.requests.push(format!("renewal-info {id}"));
            let window = json!({"start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z"});
            return Reply::ok(json!({"suggestedWindow": window}));
        }
        let path = &path[1..];
        let (resource, number) = path.split_once('/').unwrap_or((path, "0"));
        let number: usize = number.parse().expect("a number");
        let host = match self.orders.get(number) {
            Some(order) if path.contains('/') && resource != "account" => &order.host,
            _ => payload["identifiers"][0]["value"].as_str().unwrap_or(""),
        };
        let request = format!("{resource} {host}");
        self.requests.push(request.clone());
        if let Some((_, reply)) = self.errors.iter().find(|it| request.starts_with(*it.0)) {
            return reply.clone();
        }
        if let Some(index) = self.lagging.iter().position(|it| *it == resource) {
            self.lagging.remove(index);
            return Reply::error(404, "malformed", "not found");
        }
        if let Some((_, account)) = protected["kid"].as_str().and_then(|it| it.rsplit_once('/'))
            && self.accounts[account.parse::<usize>().expect("a number")].is_none()
        {
            return Reply::error(400, "accountDoesNotExist", "unknown account");
        }
        let reply = self.process(resource, number, protected, payload);
        match resource == self.lost_response {
            true => Reply::error(502, "serverInternal", "no response"),
            false => reply,
        }
    }

    fn process(
        &mut self,
        resource: &str,
        number: usize,
        protected: &Value,
        payload: &Value,
    ) -> Reply {
        let url = self.url.clone();
        match resource {
            "directory" => Reply::ok(json!({
                "newNonce": format!("{url}/nonce"),
                "newAccount": format!("{url}/new-account"),
                "newOrder": format!("{url}/new-order"),
                "renewalInfo": self.wants_renewals.then(|| format!("{url}/renewal-info")),
                "meta": {"profiles": {"shortlived": ""}},
            })),
            "nonce" => Reply::ok(""),
            "new-account" => self.new_account(&protected["jwk"], payload),
            "account" => Reply::ok(json!({"status": "valid"})),
            "new-order" => self.new_order(protected, payload),
            "order" => Reply::ok(self.order(number)),
            "authorization" => {
                self.orders[number].is_deactivated |= payload["status"] == "deactivated";
                Reply::ok(self.authorization(number))
            }
            "tls-challenge" => {
                self.orders[number].validation = Some(Ok(()));
                Reply::ok(self.challenge(number))
            }
            "challenge" => {
                self.orders[number].validation = Some(self.validate(number));
                Reply::ok(self.challenge(number))
            }
            "finalize" => {
                let certificate = self.issue(&self.orders[number].host, &decode(&payload["csr"]));
                let earlier = self.orders[number].certificate.replace(certificate);
                assert!(earlier.is_none(), "an order is finalized once");
                Reply::ok(self.order(number))
            }
            "certificate" => Reply::ok(self.orders[number].certificate.as_ref().expect("issued")),
            other => panic!("unknown resource {other}"),
        }
    }

    fn new_account(&mut self, jwk: &Value, payload: &Value) -> Reply {
        let key = json!({"crv": "P-256", "kty": "EC", "x": jwk["x"], "y": jwk["y"]});
        let thumbprint = Some(BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(key.to_string())));
        if payload["onlyReturnExisting"] != true {
            if self.is_single_use && !self.accounts.is_empty() {
                return Reply::error(401, "unauthorized", "the binding is used up");
            }
            if !self.accounts.contains(&thumbprint) {
                self.accounts.push(thumbprint.clone());
            }
        }
        match self.accounts.iter().position(|it| *it == thumbprint) {
            Some(at) => Reply::ok("{}").with("location", format!("{}/account/{at}", self.url)),
            None => Reply::error(400, "accountDoesNotExist", "unknown key"),
        }
    }

    fn new_order(&mut self, protected: &Value, payload: &Value) -> Reply {
        let account = protected["kid"]
            .as_str()
            .and_then(|it| it.rsplit('/').next());
        let account: usize = account.expect("an account").parse().expect("a number");
        let thumbprint = self.accounts[account].as_ref().expect("it exists");
        let number = self.orders.len();
        self.orders.push(Order {
            host: payload["identifiers"][0]["value"]
                .as_str()
                .expect("a host")
                .to_owned(),
            key_authorization: format!("token{number}.{thumbprint}"),
            request: payload.clone(),
            ..Order::default()
        });
        Reply::ok(self.order(number)).with("location", format!("{}/order/{number}", self.url))
    }

    fn status(&self, number: usize) -> &'static str {
        let order = &self.orders[number];
        let stall = self.stalls.get(&*order.host).copied();
        match (&order.validation, &order.certificate) {
            (None, _) => "pending",
            _ if stall == Some("pending") => "pending",
            (Some(Err(_)), _) if self.stays_pending => "pending",
            (Some(Err(_)), _) => "invalid",
            (_, None) => "ready",
            _ => stall.unwrap_or("valid"),
        }
    }

    fn order(&self, number: usize) -> Value {
        json!({
            "status": self.status(number),
            "replaces": self.orders[number].request["replaces"],
            "authorizations": [format!("{}/authorization/{number}", self.url)],
            "finalize": format!("{}/finalize/{number}", self.url),
            "certificate": format!("{}/certificate/{number}", self.url),
        })
    }

    fn authorization(&self, number: usize) -> Value {
        let status = match self.status(number) {
            _ if self.orders[number].is_deactivated => "deactivated",
            status @ ("pending" | "invalid") => status,
            _ => "valid",
        };
        let mut challenges = vec![self.challenge(number)];
        if self.stays_pending {
            let url = format!("{}/tls-challenge/{number}", self.url);
            challenges.push(json!({
                "type": "tls-alpn-01", "status": "pending", "token": "t", "url": url,
            }));
        }
        let identifier = json!({"type": "dns", "value": self.orders[number].host});
        json!({"identifier": identifier, "status": status, "challenges": challenges})
    }

    fn challenge(&self, number: usize) -> Value {
        let (status, error) = match &self.orders[number].validation {
            None => ("pending", None),
            Some(Err(detail)) if self.stays_pending => {
                ("pending", Some(problem("connection", detail)))
            }
            Some(_) if self.status(number) == "pending" => ("processing", None),
            Some(Ok(())) => ("valid", None),
            Some(Err(detail)) => ("invalid", Some(problem("unauthorized", detail))),
        };
        json!({
            "type": "http-01", "status": status, "error": error,
            "url": format!("{}/challenge/{number}", self.url), "token": format!("token{number}"),
        })
    }

    fn validate(&self, number: usize) -> Result<(), String> {
        let order = &self.orders[number];
        let path = format!("/.well-known/acme-challenge/token{number}");
        self.nodes
            .iter()
            .try_for_each(|&node| match get(node, &order.host, &path) {
                Ok(response) if response.body == order.key_authorization => Ok(()),
                Ok(response) => Err(format!("{node} responded with {}", response.status)),
                Err(error) => Err(format!("{node}: {error}")),
            })
    }

    fn issue(&self, host: &str, request: &[u8]) -> String {
        // The bit string of an uncompressed P-256 point.
        let start = request.windows(4).position(|it| it == [3, 66, 0, 4]);
        let key = PublicKey(&request[start.expect("a P-256 key") + 3..][..65]);
        let mut parameters = CertificateParams::new([host.to_owned()]).expect("a host");
        let now = UNIX_EPOCH.elapsed().expect("the time");
        parameters.not_before = date_time_ymd(1970, 1, 1) + (now - Duration::from_secs(60));
        parameters.not_after = date_time_ymd(1970, 1, 1) + now + self.lifetime;
        parameters.use_authority_key_identifier_extension = true;
        parameters
            .signed_by(&key, &self.issuer)
            .expect("a certificate")
            .pem()
    }
}

impl Reply {
    fn ok(body: impl ToString) -> Self {
        Self {
            status: 200,
            header: String::new(),
            body: body.to_string(),
        }
    }

    /// A rate limit for a day.
    pub(super) fn limit(detail: &str) -> Self {
        Self::error(429, "rateLimited", detail).with("retry-after", 86_400)
    }

    pub(super) fn error(status: u16, kind: &str, detail: &str) -> Self {
        Self {
            status,
            ..Self::ok(problem(kind, detail))
        }
    }

    fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.header = format!("{name}: {}\r\n", value.to_string());
        self
    }
}

struct PublicKey<'a>(&'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

fn problem(kind: &str, detail: &str) -> Value {
    json!({"type": format!("urn:ietf:params:acme:error:{kind}"), "detail": detail})
}

fn decode(text: &Value) -> Vec<u8> {
    let text = text.as_str().unwrap_or_default();
    BASE64_URL_SAFE_NO_PAD.decode(text).expect("base64url")
}
