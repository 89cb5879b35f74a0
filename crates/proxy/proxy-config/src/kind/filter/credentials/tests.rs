//! Tests of the settings of `jwt`, `basic_auth` and `api_key`.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use crate::kind::filter::api_key::KeyHash;
use crate::kind::filter::jwt::{KeySet, find_claim};
use crate::kind::resource::Resource;
use crate::pipeline::compile::validate_config;
use crate::pipeline::parse::{parse_documents, parse_value};

const SHA1: &str = "{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=";
const BCRYPT: &str = "$2y$10$......................0123456789012345678901234567892";
const URL: &str = "jwks: { url: 'https://id.test/keys' }";

fn parse(filter: &str) -> Result<Resource, String> {
    let yaml = format!(
        "{{ kind: VirtualHost, name: api, domains: ['*'], filters: [{{ {filter} }}], \
         routes: [{{ respond: {{ status: 200 }} }}] }}"
    );
    match parse_documents("in.yaml", &yaml) {
        Ok(mut resources) => Ok(resources.remove(0)),
        Err(errors) => Err(errors.iter().map(|error| format!("{error}\n")).collect()),
    }
}

/// The stored form of a valid filter, which must load again.
#[track_caller]
fn stored(filter: &str) -> Value {
    let resource = parse(filter).unwrap();
    let json = resource.canonical_json();
    assert_eq!(parse_value(&resource.id().key(), &json).unwrap(), resource);
    serde_json::from_slice::<Value>(&json).unwrap()["filters"][0].take()
}

#[track_caller]
fn assert_error(filter: &str, expected: &str) -> String {
    let errors = parse(filter).unwrap_err();
    assert!(errors.contains(expected), "{filter}: {errors}");
    errors
}

fn number(bytes: usize) -> String {
    URL_SAFE_NO_PAD.encode(vec![0xfb; bytes])
}

fn rsa(bits: usize) -> Value {
    json!({ "kty": "RSA", "n": number(bits / 8), "e": "AQAB" })
}

fn with(mut key: Value, member: &str, value: Value) -> Value {
    key[member] = value;
    key
}

/// A `jwt` filter with these keys as a map, and one with them as text.
fn inline(keys: &[Value]) -> [String; 2] {
    let set = json!({ "keys": keys, "comment": 1 });
    [
        format!("jwt: {{ jwks: {{ inline: {set} }} }}"),
        format!("jwt: {{ jwks: {{ inline: '{set}' }} }}"),
    ]
}

#[test]
fn a_pasted_key_set_keeps_its_signing_keys() {
    let padded = format!("AAAA{}==", number(256).replace('-', "+"));
    let keys = [
        json!({ "kty": "RSA", "n": padded, "e": "AQAB", "use": "sig", "x5c": ["AA"], "ext": true }),
        with(rsa(2048), "use", json!("enc")),
        with(rsa(2048), "key_ops", json!(["encrypt"])),
        with(rsa(2048), "alg", json!("RSA-OAEP")),
        json!({ "kty": "OKP", "crv": "X25519", "x": number(32) }),
        json!({ "kty": "EC", "crv": "secp256k1", "x": number(32), "y": number(32) }),
    ];
    for filter in inline(&keys) {
        assert_eq!(
            stored(&filter),
            json!({ "jwt": { "jwks": { "inline": { "keys": [rsa(2048)] } } } })
        );
    }
}

#[test]
fn a_bad_inline_key_is_an_error_and_a_bad_fetched_key_is_skipped() {
    let ec = json!({ "kty": "EC", "crv": "P-256", "x": number(32), "y": number(32) });
    for (key, error) in [
        (rsa(1024), "keys[1] is an RSA key of 1024 bits"),
        (with(rsa(2048), "e", json!("AQ")), "no valid `e`"),
        (with(rsa(2048), "n", json!("!")), "no valid `n`"),
        (with(rsa(2048), "d", json!("hunter2")), "is private"),
        (
            json!({ "kty": "oct", "alg": "HS256", "k": "hunter2" }),
            "`jwks.hmac`",
        ),
        (
            with(ec.clone(), "alg", json!("ES384")),
            "another type of key",
        ),
        (with(ec.clone(), "y", json!(number(33))), "no valid `y`"),
        (
            json!({ "kty": "OKP", "crv": "Ed25519", "x": number(31) }),
            "no valid `x`",
        ),
        (json!({}), "no valid `kty`"),
    ] {
        let keys = [ec.clone(), key];
        for filter in inline(&keys) {
            assert!(!assert_error(&filter, error).contains("hunter2"));
        }
        let fetched = json!({ "keys": keys }).to_string();
        let (fetched, skipped) = KeySet::from_fetched(fetched.as_bytes()).unwrap();
        assert!(skipped.to_string().contains(error), "{skipped}");
        assert_eq!(json!(fetched), json!({ "keys": [ec] }));
    }
    for filter in inline(&[]) {
        assert_error(&filter, "no usable key");
    }
}

#[test]
fn harmless_deviations_in_a_key_are_accepted() {
    let ec =
        json!({ "kty": "EC", "crv": "P-384", "alg": "ES384", "x": number(48), "y": number(48) });
    for (key, member, value) in [
        (rsa(2048), "key_ops", json!(["sign"])),
        (rsa(2048), "key_ops", json!("verify")),
        (rsa(2048), "use", json!("SIG")),
        (rsa(2048), "use", json!("")),
        (rsa(2048), "alg", json!("")),
        (rsa(2048), "alg", json!("RSA")),
        (rsa(2048), "kty", json!("rsa")),
        (rsa(2048), "e", json!("AQ\r\nAB\n")),
        (ec.clone(), "alg", json!("es384")),
        (ec, "crv", json!("")),
    ] {
        let expected = json!({ "keys": [key] });
        let keys = [with(key, member, value)];
        let fetched = format!("\u{feff}{}", json!({ "keys": keys }));
        assert_eq!(
            json!(KeySet::from_fetched(fetched.as_bytes()).unwrap().0),
            expected
        );
        for filter in inline(&keys) {
            assert_eq!(stored(&filter)["jwt"]["jwks"]["inline"], expected);
        }
    }
}

#[test]
fn a_set_without_a_usable_key_names_the_reasons() {
    let key = json!({ "kid": "a\n", "key_ops": ["encrypt"] });
    let fetched = json!({ "keys": vec![key; 10] }).to_string();
    let error = KeySet::from_fetched(fetched.as_bytes()).unwrap_err().0;
    assert!(error.contains(r"keys[0] (kid `a\n`)"), "{error}");
    assert!(error.ends_with("its `key_ops`; and 2 more"), "{error}");
}

#[test]
fn invalid_jwt_settings_are_rejected() {
    for (fields, error) in [
        ("issuer: a", "`jwks` is missing"),
        ("jwks: {}", "exactly one source"),
        (
            "jwks: { url: 'https://a', hmac: { secret: a, key: b } }",
            "exactly one source",
        ),
        ("issuer: a, jwks: { discover: true }", "not an issuer's URL"),
        ("jwks: { pem: text }", "0 PEM blocks"),
        ("jwks: { inline: '[]' }", "not a key set"),
        (
            "jwks: { url: 'http://id.test', trusted_ca: ca }",
            "only to an https URL",
        ),
        (
            "jwks: { url: 'http://id.test', refresh: 10ms }",
            "too short",
        ),
        (
            "jwks: { url: 'http://id.test', timeout: 0s }",
            "out of range",
        ),
        ("URL, issuer: ''", "issuer: the value is empty"),
        ("URL, clock_skew: 2h", "out of range"),
        (
            "URL, providers: [{ issuer: a, URL }]",
            "`providers` replaces",
        ),
        (
            "providers: [{ issuer: a, URL }, { issuer: a, URL }]",
            "`a` is given twice",
        ),
        ("URL, from: [{ header: a, query: b }]", "exactly one place"),
        ("URL, from: [{ query: a, prefix: b }]", "only to a header"),
        ("URL, from: [{ header: cookie }]", "holds all cookies"),
        ("URL, from: bearer", "a map with header, query or cookie"),
        (
            "URL, claims_to_headers: { x-user: sub }",
            "write `sub: x-user`",
        ),
        (
            "URL, claims_to_headers: { sub: content-length }",
            "managed by Skein",
        ),
        (
            "URL, claims_to_headers: { sub: authorization }",
            "carries credentials",
        ),
        (
            "URL, claims_to_headers: { sub: x-a }, payload_header: x_a",
            "given twice",
        ),
    ] {
        assert_error(&format!("jwt: {{ {} }}", fields.replace("URL", URL)), error);
    }
}

#[test]
fn single_values_and_envoys_names_have_one_stored_form() {
    let short = "audience: api, from: { query_parameter: t }, claim_to_headers: { sub: X-User }";
    let long = "audiences: [api], from: [{ query: t }], claims_to_headers: { sub: x-user }";
    assert_eq!(
        stored(&format!("jwt: {{ {URL}, {short} }}")),
        stored(&format!("jwt: {{ {URL}, {long} }}"))
    );
}

#[test]
fn the_secret_with_the_cas_must_exist() {
    let filter =
        "jwt: { providers: [{ issuer: a, jwks: { url: 'https://id.test', trusted_ca: ca } }] }";
    let Err(errors) = validate_config(&[parse(filter).unwrap()].into_iter().collect()) else {
        panic!("the config is accepted");
    };
    assert_eq!(
        errors[0].path,
        "filters[0].jwt.providers[0].jwks.trusted_ca"
    );
}

#[test]
fn a_claim_name_may_contain_dots() {
    let claims =
        json!({ "a": { "b": 1, "c": { "d": 2 } }, "a.b": 3, "https://x.test/app": { "r.s": 4 } });
    let find = |name| find_claim(claims.as_object().unwrap(), name).and_then(Value::as_u64);
    assert_eq!(
        ["a.b", "a.c.d", "https://x.test/app.r.s", "a.b.c", "a.", ""].map(find),
        [Some(3), Some(2), Some(4), None, None, None]
    );
}

#[test]
fn users_are_a_map_or_htpasswd_lines() {
    let expected = json!({ "basic_auth": { "users": { "ann": SHA1, "bob": BCRYPT } } });
    for users in [
        json!({ "bob": BCRYPT, "ann": SHA1 }),
        json!(format!(
            "# staff\r\nann:{SHA1}\r\n\r\n  bob:{BCRYPT}:a comment\r\n"
        )),
        json!([format!("ann:{SHA1}"), format!("bob:{BCRYPT}")]),
    ] {
        assert_eq!(
            stored(&format!("basic_auth: {{ users: {users} }}")),
            expected
        );
    }
}

#[test]
fn invalid_users_and_keys_are_rejected() {
    let hash = format!("sha256:{}", "aB".repeat(32));
    let empty = KeyHash::of(b"");
    let user = |hash: &str| format!("basic_auth: {{ users: {{ ann: '{hash}' }} }}");
    for (filter, error) in [
        (
            user(&BCRYPT.replace("$10$", "$15$")),
            "cost 15 is not from 4 to 14",
        ),
        (user(&BCRYPT[..59]), "bcrypt hash is malformed"),
        (user("{SHA}AAAA"), "SHA-1 hash is malformed"),
        (user("$apr1$salt$digest"), "MD5-crypt hash is malformed"),
        (user("$6$salt$digest"), "SHA-crypt hash is malformed"),
        (user("$5$rounds=1000001$salt$digest"), "rounds are not from"),
        (user("abJnggxhB/yWI"), "`htpasswd -d`"),
        (user("$y$j9T$salt$digest"), "only bcrypt, SHA-crypt"),
        (
            format!("basic_auth: {{ users: {{ 'a:b': '{SHA1}' }} }}"),
            "a name is invalid",
        ),
        (
            format!("basic_auth: {{ users: ['a:{SHA1}', 'a:{SHA1}'] }}"),
            "line 2: the user is given twice",
        ),
        (
            format!("basic_auth: {{ users: 'a:{SHA1}', realm: é }}"),
            "invalid realm",
        ),
        ("basic_auth: { users: '# none' }".into(), "no users"),
        ("api_key: { keys: {} }".into(), "no keys"),
        (
            format!("api_key: {{ keys: {{ a: '{hash}0' }} }}"),
            "64 hexadecimal digits",
        ),
        (
            format!("api_key: {{ keys: {{ a: '{empty}' }} }}"),
            "an empty key",
        ),
        (
            format!("api_key: {{ keys: {{ a: '{hash}', b: '{hash}' }} }}"),
            "`a` has the same key",
        ),
    ] {
        assert_error(&filter, error);
    }
    let filter = stored(&format!("api_key: {{ keys: {{ a: '{hash}' }} }}"));
    assert_eq!(filter["api_key"]["keys"]["a"], hash.to_lowercase());
}

#[test]
fn plaintext_credentials_are_refused_without_being_quoted() {
    for value in [
        "{ ann: hunter2 }",
        "hunter2",
        "'ann:hunter2'",
        "[hunter2]",
        "[{ password: hunter2 }]",
        "{ ann: { password: hunter2 } }",
    ] {
        for (filter, command) in [
            (
                format!("basic_auth: {{ users: {value} }}"),
                "`skein hash password`",
            ),
            (
                format!("api_key: {{ keys: {value} }}"),
                "`skein hash api-key`",
            ),
        ] {
            let errors = assert_error(&filter, command);
            assert!(!errors.contains("hunter2"), "{errors}");
        }
    }
}
