//! Tests of `jwt` without a proxy, with generated keys.

mod remote;
mod signer;

use http::Method;
use proxy_config::filter::jwt::Algorithm;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::*;
use crate::api::request::Claims;
use crate::testing::{TestRequest, compile_filter, resolve, worker_without_clusters};
use signer::{Signer, encode};

fn factory(fields: &str, node: &NodeContext) -> Arc<dyn FilterFactory> {
    let config = compile_filter(&format!("jwt: {{ {fields} }}"), "");
    crate::start(&config, node).unwrap().unwrap()
}

fn filter(fields: &str) -> Rc<dyn Filter> {
    factory(fields, &NodeContext::default()).for_worker(&worker_without_clusters())
}

fn inline(keys: &[&Value]) -> String {
    format!("jwks: {{ inline: {} }}", json!({ "keys": keys }))
}

fn bearer(token: &str) -> TestRequest {
    TestRequest::new(
        Method::GET,
        "/",
        &[("authorization", &format!("Bearer {token}"))],
    )
}

/// The rule that rejects the token; empty if it passes.
async fn rule(filter: &Rc<dyn Filter>, token: &str) -> String {
    let reply = resolve(filter.on_request(&mut bearer(token))).await;
    reply
        .map(|reply| reply.rule.into_owned())
        .unwrap_or_default()
}

fn now() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

#[tokio::test]
async fn every_algorithm_verifies_only_what_was_signed() {
    let signers = Algorithm::ALL.map(|algorithm| Signer::new(algorithm, algorithm.name()));
    let filter = filter(&inline(&signers.each_ref().map(|signer| &signer.jwk)));
    for signer in &signers {
        let token = signer.token(&json!({ "sub": "ann" }));
        assert_eq!(rule(&filter, &token).await, "", "{}", signer.jwk);
        // The genuine token is cached now, and ends like this one.
        let forged = token.replace(
            &encode(&json!({ "sub": "ann" })),
            &encode(&json!({ "sub": "bob" })),
        );
        assert_eq!(
            rule(&filter, &forged).await,
            "invalid signature",
            "{}",
            signer.jwk
        );
        let padded = signer.padded_token(&json!({ "sub": "ann" }));
        assert_eq!(rule(&filter, &padded).await, "", "{padded}");
        for changed in [padded.replace('=', ""), format!("{padded}=")] {
            assert_eq!(rule(&filter, &changed).await, "invalid signature");
        }
        let empty_id = signer.sign(&json!({ "alg": signer.jwk["alg"], "kid": "" }), &json!({}));
        assert_eq!(rule(&filter, &empty_id).await, "", "{}", signer.jwk);
        let without_id = signer.sign(&json!({ "alg": signer.jwk["alg"] }), &json!({}));
        assert_eq!(rule(&filter, &without_id).await, "", "{}", signer.jwk);
    }
}

#[tokio::test]
async fn the_header_cannot_weaken_verification() {
    let (rsa, mut ec) = (
        Signer::new(Algorithm::Rs256, "rsa"),
        Signer::new(Algorithm::Es256, "ec"),
    );
    ec.jwk.as_object_mut().unwrap().remove("alg");
    let filter = filter(&inline(&[&rsa.jwk, &ec.jwk]));
    let (pss, other) = (
        Signer::new(Algorithm::Ps256, "rsa"),
        Signer::new(Algorithm::Es256, "other"),
    );
    for (signer, header, expected) in [
        (&rsa, json!({ "alg": "none" }), "unsupported algorithm"),
        (
            &rsa,
            json!({ "alg": "HS256", "kid": "rsa" }),
            "unsupported algorithm",
        ),
        (
            &rsa,
            json!({ "alg": "rs256", "kid": "rsa" }),
            "unsupported algorithm",
        ),
        (&rsa, json!({ "kid": "rsa" }), "malformed token"),
        (&rsa, json!({ "alg": "RS256", "kid": 1 }), "malformed token"),
        (
            &rsa,
            json!({ "alg": "RS256", "crit": ["b64"] }),
            "unsupported critical header",
        ),
        (
            &rsa,
            json!({ "alg": "RS256", "kid": "ec" }),
            "algorithm does not fit the key",
        ),
        (
            &pss,
            json!({ "alg": "PS256", "kid": "rsa" }),
            "algorithm does not fit the key",
        ),
        (
            &ec,
            json!({ "alg": "ES384", "kid": "ec" }),
            "algorithm does not fit the key",
        ),
        (
            &ec,
            json!({ "alg": "ES256", "kid": "other" }),
            "unknown key",
        ),
        (
            &other,
            json!({ "alg": "ES256", "jwk": other.jwk }),
            "invalid signature",
        ),
        (
            &ec,
            json!({ "alg": "ES256", "kid": "ec", "custom": [1] }),
            "",
        ),
    ] {
        assert_eq!(
            rule(&filter, &signer.sign(&header, &json!({}))).await,
            expected,
            "{header}"
        );
    }
}

#[tokio::test]
async fn a_token_needs_three_valid_parts() {
    let ec = Signer::new(Algorithm::Es256, "ec");
    let filter = filter(&inline(&[&ec.jwk]));
    let token = ec.token(&json!({}));
    for malformed in [
        "a",
        "a.b.c",
        "é.é.é",
        &format!("{token}.a"),
        &ec.token(&json!([])),
    ] {
        assert_eq!(
            rule(&filter, malformed).await,
            "malformed token",
            "{malformed}"
        );
    }
    let unsigned = &token[..=token.rfind('.').unwrap()];
    assert_eq!(rule(&filter, unsigned).await, "invalid signature");
}

#[tokio::test]
async fn the_registered_claims_are_checked() {
    let signer = Signer::new(Algorithm::EdDsa, "a");
    let keys = inline(&[&signer.jwk]);
    let filter = filter(&format!(
        "issuer: id, audiences: [api, web], clock_skew: 10m, require_expiration: true, {keys}"
    ));
    for (claim, value, expected) in [
        ("aud", json!(["other", 1, "web"]), ""),
        ("aud", json!("API"), "audience not allowed"),
        ("aud", json!([]), "audience not allowed"),
        ("aud", Value::Null, "audience not allowed"),
        ("iss", json!("id/"), "issuer not allowed"),
        ("iss", json!(["id"]), "issuer not allowed"),
        ("iss", Value::Null, "issuer not allowed"),
        ("exp", json!(now() - 300.5), ""),
        ("exp", json!(now() - 601.0), "token expired"),
        ("exp", json!(0), "token expired"),
        ("exp", json!(-1), "token expired"),
        ("exp", json!("9999999999"), "malformed token"),
        ("exp", Value::Null, "missing expiration"),
        ("nbf", json!(now() + 300.5), ""),
        ("nbf", json!(now() + 3600.0), "token not yet valid"),
    ] {
        let mut claims = json!({ "iss": "id", "aud": "api", "exp": u64::MAX });
        claims[claim] = value;
        // The second time, a token with a valid signature comes from the cache.
        for _ in 0..2 {
            assert_eq!(
                rule(&filter, &signer.token(&claims)).await,
                expected,
                "{claims}"
            );
        }
    }
}

#[tokio::test]
async fn each_issuer_has_its_own_keys_and_audiences() {
    let [first, second] = ["k"; 2].map(|id| Signer::new(Algorithm::EdDsa, id));
    let filter = filter(&format!(
        "providers: [{{ issuer: a, {} }}, {{ issuer: b, audiences: [api], {} }}]",
        inline(&[&first.jwk]),
        inline(&[&second.jwk])
    ));
    for (signer, claims, expected) in [
        (&first, json!({ "iss": "a" }), ""),
        (&second, json!({ "iss": "b", "aud": "api" }), ""),
        (&second, json!({ "iss": "b" }), "audience not allowed"),
        (&second, json!({ "iss": "a" }), "invalid signature"),
        (&first, json!({ "iss": "c" }), "issuer not allowed"),
    ] {
        assert_eq!(
            rule(&filter, &signer.token(&claims)).await,
            expected,
            "{claims}"
        );
    }
}

#[tokio::test]
async fn claims_reach_the_upstream_the_log_and_later_filters() {
    let signer = Signer::new(Algorithm::EdDsa, "a");
    let filter = filter(&format!(
        "{}, payload_header: x-payload, claims_to_headers: {{ sub: x-sub, name: x-name, \
         groups: x-groups, org: x-org, org.paid: x-paid, absent: x-absent, unset: x-unset }}",
        inline(&[&signer.jwk])
    ));
    let claims = json!({
        "sub": 7, "name": "a\r\nb: c", "groups": ["a,b", 1], "org": { "paid": true }, "unset": null,
    });
    let mut seen = Vec::new();
    for _ in 0..2 {
        let mut request = bearer(&signer.token(&claims));
        assert!(resolve(filter.on_request(&mut request)).await.is_none());
        let headers = request.headers.iter();
        let headers: Claims = headers
            .map(|(name, value)| (name.to_string(), json!(value.to_str().unwrap())))
            .collect();
        let expected = json!({
            "x-sub": "7", "x-name": "a%0D%0Ab: c", "x-groups": "a%2Cb,1",
            "x-org": r#"{"paid":true}"#, "x-paid": "true", "x-payload": encode(&claims),
        });
        assert_eq!(Value::Object(headers), expected);
        assert_eq!(request.log().user.as_deref(), Some("7"));
        seen.push(request.claims.unwrap());
    }
    assert_eq!(Some(&*seen[0]), claims.as_object());
    assert!(
        Rc::ptr_eq(&seen[0], &seen[1]),
        "the second request used the cache"
    );
}

#[tokio::test]
async fn no_mutation_of_a_token_is_accepted() {
    let signer = Signer::new(Algorithm::Es256, "a");
    let (filter, token) = (
        filter(&inline(&[&signer.jwk])),
        signer.token(&json!({ "sub": "ann" })),
    );
    assert_eq!(rule(&filter, &token).await, "");
    let mut random = rand::rngs::StdRng::seed_from_u64(31);
    let mut mutate = |text: &str| {
        let mut bytes = text.as_bytes().to_vec();
        bytes[random.random_range(0..text.len())] = random.random_range(b'!'..=b'z');
        String::from_utf8(bytes).unwrap()
    };
    let keys = json!({ "keys": [signer.jwk] }).to_string();
    for _ in 0..200 {
        let mutated = mutate(&token);
        assert_eq!(
            rule(&filter, &mutated).await.is_empty(),
            mutated == token,
            "{mutated}"
        );
        fuzz::token(mutated.as_bytes());
        fuzz::key_set(mutate(&keys).as_bytes());
    }
}
