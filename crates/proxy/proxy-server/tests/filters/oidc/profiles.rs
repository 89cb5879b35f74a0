//! Mock providers. Each names the source of its main quirk. Its URLs, claims and other errors were not
//! checked against that source, and none is a recording of the real provider.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::parameter;
use crate::jwt::Issuer;
use crate::support::{Server, body};

pub(super) const SECRET: &str = "hush+/=";
const ENCODED_SECRET: &str = "hush%2B%2F%3D";
pub(super) const REFRESH_TOKEN: &str = "hush-refresh";

/// A status and an OAuth error code.
pub(super) type Error = (u16, &'static str);

/// Its URLs have no scheme, because they become paths of the mock.
#[derive(Clone, Copy)]
pub(super) struct Profile {
    /// The heading of its recipe.
    pub(super) name: &'static str,
    issuer: &'static str,
    /// Only if the document is not below the issuer.
    discovery: Option<&'static str>,
    /// What an authorization request needs for a refresh token.
    pub(super) offline: &'static str,
    /// Those of a user whom the recipe admits.
    claims: &'static str,
    decodes_basic: bool,
    has_logout: bool,
    pub(super) wrong_secret: Error,
    pub(super) removed_user: Error,
    /// How the query of the logout's redirect starts, with the recipe.
    pub(super) logout_query: Option<&'static str>,
    pub(super) sees_revocation: bool,
}

const STANDARD: Profile = Profile {
    name: "",
    issuer: "",
    discovery: None,
    offline: "offline_access",
    claims: r#"{"groups": ["staff"]}"#,
    decodes_basic: true,
    has_logout: true,
    wrong_secret: (401, "invalid_client"),
    removed_user: (400, "invalid_grant"),
    logout_query: Some("client_id=CLIENT-ID&id_token_hint="),
    sees_revocation: true,
};

/// developer.okta.com/docs/guides/refresh-tokens
pub(super) const OKTA: Profile = Profile {
    name: "Okta",
    issuer: "ORG.okta.com/oauth2/default",
    ..STANDARD
};

pub(super) const PROFILES: [Profile; 8] = [
    // MicrosoftDocs/entra-docs, id-token-claims-reference.md: a user with over 200 groups.
    Profile {
        name: "Entra ID",
        issuer: "login.microsoftonline.com/TENANT-ID/v2.0",
        discovery: Some(
            "login.microsoftonline.com/TENANT-ID/v2.0/.well-known/openid-configuration?appid=CLIENT-ID",
        ),
        claims: r#"{"roles": ["staff"], "_claim_names": {"groups": "src1"}}"#,
        ..STANDARD
    },
    // developers.google.com, "Using OAuth 2.0 for Web Server Applications".
    Profile {
        name: "Google",
        issuer: "accounts.google.com",
        offline: "access_type=offline",
        claims: r#"{"hd": "example.com"}"#,
        logout_query: None,
        sees_revocation: false,
        ..STANDARD
    },
    // keycloak/keycloak at 03f1a16, ClientIdAndSecretAuthenticator.java.
    Profile {
        name: "Keycloak",
        issuer: "id.example.com/realms/REALM",
        discovery: Some("keycloak.internal:8443/realms/REALM/.well-known/openid-configuration"),
        offline: "openid",
        wrong_secret: (401, "unauthorized_client"),
        ..STANDARD
    },
    OKTA,
    // auth0.com/docs/api/authentication/refresh-token/refresh-token
    Profile {
        name: "Auth0",
        issuer: "TENANT.auth0.com/",
        claims: r#"{"example.com/roles": ["staff"]}"#,
        wrong_secret: (401, "access_denied"),
        removed_user: (403, "invalid_grant"),
        ..STANDARD
    },
    // docs.aws.amazon.com/cognito/latest/developerguide/logout-endpoint.html
    Profile {
        name: "Cognito",
        issuer: "cognito-idp.REGION.amazonaws.com/POOL-ID",
        offline: "openid",
        claims: r#"{"cognito:groups": ["staff"]}"#,
        wrong_secret: (400, "invalid_client"),
        logout_query: Some("client_id=CLIENT-ID&logout_uri="),
        ..STANDARD
    },
    // goauthentik/authentik at 00c1e17, providers/oauth2/utils.py.
    Profile {
        name: "Authentik",
        issuer: "id.example.com/application/o/SLUG/",
        decodes_basic: false,
        wrong_secret: (400, "invalid_client"),
        ..STANDARD
    },
    // dexidp/dex at 01105ac, server/refreshhandlers.go.
    Profile {
        name: "Dex",
        issuer: "id.example.com/dex",
        removed_user: (500, "invalid_request"),
        has_logout: false,
        logout_query: None,
        sees_revocation: false,
        ..STANDARD
    },
];

/// A running profile. Its authorization code is the login's nonce, and its tokens last a second.
pub(super) struct Mock {
    profile: Profile,
    signer: Issuer,
    pub(super) claims: Value,
    /// The response to all calls with credentials.
    pub(super) error: Option<Error>,
    pub(super) revocations: usize,
}

impl Mock {
    pub(super) async fn start(profile: Profile) -> (Arc<Mutex<Self>>, Server) {
        let mock = Arc::new(Mutex::new(Self {
            profile,
            signer: Issuer::new(),
            claims: serde_json::from_str(profile.claims).unwrap(),
            error: None,
            revocations: 0,
        }));
        let shared = mock.clone();
        let server = Server::start(move |request| {
            let (status, json) = shared.lock().respond(&request);
            let head = http::Response::builder().status(status);
            std::future::ready(head.body(body(json.to_string())).unwrap())
        });
        (mock, server.await)
    }

    fn respond(&mut self, request: &http::Request<Bytes>) -> (u16, Value) {
        let profile = self.profile;
        let base = format!("http://{}", request.headers()["host"].to_str().unwrap());
        let issuer = format!("{base}/{}", profile.issuer);
        let below = format!(
            "{}/.well-known/openid-configuration",
            profile.issuer.trim_end_matches('/')
        );
        let form = str::from_utf8(request.body()).unwrap();
        if let Some((status, error)) = self.error_for(request, form) {
            let words = format!("own <words>\r\nabout {SECRET} in {form}");
            return (
                status,
                json!({ "error": error, "error_description": words }),
            );
        }
        let response = match &request.uri().path_and_query().unwrap().as_str()[1..] {
            "keys" => serde_json::from_str(&self.signer.key_set()).unwrap(),
            "revoke" => {
                self.revocations += usize::from(parameter(form, "token") == REFRESH_TOKEN);
                Value::Null
            }
            "token" => {
                let mut claims =
                    json!({ "iss": issuer, "aud": "CLIENT-ID", "sub": "ann", "exp": 1_u64 << 36 });
                claims
                    .as_object_mut()
                    .unwrap()
                    .extend(self.claims.as_object().unwrap().clone());
                if form.contains("&code=") {
                    claims["nonce"] = parameter(form, "code").into();
                }
                json!({
                    "access_token": "access", "expires_in": 1, "refresh_token": REFRESH_TOKEN,
                    "id_token": self.signer.token(&claims),
                })
            }
            path if path == profile.discovery.unwrap_or(&below) => json!({
                "issuer": issuer, "authorization_endpoint": format!("{base}/login"),
                "token_endpoint": format!("{base}/token"), "jwks_uri": format!("{base}/keys"),
                "end_session_endpoint": profile.has_logout.then(|| format!("{base}/logout")),
                "revocation_endpoint": profile.has_logout.then(|| format!("{base}/revoke")),
            }),
            _ => return (404, Value::Null),
        };
        (200, response)
    }

    fn error_for(&self, request: &http::Request<Bytes>, form: &str) -> Option<Error> {
        let secret = if self.profile.decodes_basic {
            ENCODED_SECRET
        } else {
            SECRET
        };
        let basic = format!(
            "Basic {}",
            BASE64_STANDARD.encode(format!("CLIENT-ID:{secret}"))
        );
        let is_client = match request.headers().get("authorization") {
            Some(value) => value == basic.as_str(),
            None if form.is_empty() => return None,
            None => parameter(form, "client_secret") == ENCODED_SECRET,
        };
        if is_client {
            self.error
        } else {
            Some(self.profile.wrong_secret)
        }
    }
}
