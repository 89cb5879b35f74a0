//! The `newAccount` request for a given key (RFC 8555, 7.3).
//!
//! An external account may be bound only once, so the key must be stored before the CA sees it. For
//! a given key, the library sends neither a contact nor a binding. They are added to its request.

use std::pin::Pin;
use std::sync::Arc;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{Method, Request};
use http_body_util::BodyExt as _;
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use serde_json::{Value, json};

use crate::error::Error;
use crate::transport::Transport;

/// The credentials that bind a new account to a customer of the CA (RFC 8555, 7.3.4).
pub struct ExternalAccount {
    key_id: String,
    key: hmac::Key,
}

/// A transport for one registration, whose only `POST` is `newAccount`.
#[derive(Clone)]
pub(crate) struct Registration {
    pub(crate) transport: Transport,
    /// The account's key, as PKCS #8.
    pub(crate) key: Vec<u8>,
    pub(crate) contact: Option<String>,
    pub(crate) external: Option<Arc<ExternalAccount>>,
}

impl ExternalAccount {
    /// `hmac_key` is in base64, with either alphabet.
    ///
    /// # Errors
    /// The key is malformed. The error does not quote it.
    pub fn new(key_id: &str, hmac_key: &str) -> Result<Self, Error> {
        let text = hmac_key.trim().trim_end_matches('=');
        let text = text.replace('+', "-").replace('/', "_");
        let key = BASE64_URL_SAFE_NO_PAD.decode(text).map_err(|_| {
            Error::local("the external account's key is not base64; copy it from the CA again")
        })?;
        Ok(Self {
            key_id: key_id.to_owned(),
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
        })
    }

    /// The binding for the request with the protected header `outer`.
    fn bind(&self, outer: &Value) -> Value {
        let header = json!({"alg": "HS256", "kid": self.key_id, "url": outer["url"]});
        let [protected, payload] = [&header, &outer["jwk"]].map(|it| encode(it.to_string()));
        let tag = hmac::sign(&self.key, format!("{protected}.{payload}").as_bytes());
        json!({"protected": protected, "payload": payload, "signature": encode(tag)})
    }
}

impl HttpClient for Registration {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        if request.method() != Method::POST {
            return self.transport.request(request);
        }
        let registration = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let body = registration.replace_payload(&body.to_bytes());
            let body = body.ok_or(instant_acme::Error::Crypto)?;
            registration
                .transport
                .request(Request::from_parts(head, body.into()))
                .await
        })
    }
}

impl Registration {
    /// Keeps the protected header of `jws`, which has the nonce and the public key.
    fn replace_payload(&self, jws: &[u8]) -> Option<Vec<u8>> {
        let jws: Value = serde_json::from_slice(jws).ok()?;
        let protected = jws["protected"].as_str()?;
        let mut payload = json!({"contact": self.contact.as_slice(), "termsOfServiceAgreed": true});
        if let Some(external) = &self.external {
            let header = BASE64_URL_SAFE_NO_PAD.decode(protected).ok()?;
            payload["externalAccountBinding"] =
                external.bind(&serde_json::from_slice(&header).ok()?);
        }
        let payload = encode(payload.to_string());
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &self.key).ok()?;
        let signed = format!("{protected}.{payload}");
        let signature = encode(key.sign(&SystemRandom::new(), signed.as_bytes()).ok()?);
        let jws = json!({"protected": protected, "payload": payload, "signature": signature});
        Some(jws.to_string().into_bytes())
    }
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}
