//! Rewrites values that etcd clients put as YAML, or with lenient spellings, to canonical JSON.
//!
//! Only the strict stored form is readable by every version, so nothing else may reach the log. A
//! value that already has that form is kept byte for byte, unless it needs a fault's start time.

use std::time::SystemTime;

use model::ENDPOINT_PREFIX;
use node_trust::secrets::data_keys::DataKeys;
use proxy_config::{canonical_registration, check_registration, parse_put, parse_value};
use proxy_syntax::Diagnostic;
use proxy_syntax::expansion::ExpansionLimit;
use store_mvcc::{Command, Image, Op, PutOp, TxnOp};

use super::is_config;

/// Rewrites the config and registrations in `command` to the stored form. Returns `None` if nothing
/// needed rewriting.
///
/// # Errors
/// The diagnostics of the first config value that is not a valid resource in any spelling.
pub(super) fn rewrite(
    keys: &DataKeys,
    mut command: Command,
) -> Result<Option<Command>, Vec<Diagnostic>> {
    let limit = &mut ExpansionLimit::default();
    let changed = match &mut command {
        Command::Put(put) => rewrite_put(keys, put, limit)?,
        Command::Txn(txn) => rewrite_txn(keys, txn, limit)?,
        _ => false,
    };
    Ok(changed.then_some(command))
}

fn rewrite_txn(
    keys: &DataKeys,
    txn: &mut TxnOp,
    limit: &mut ExpansionLimit,
) -> Result<bool, Vec<Diagnostic>> {
    let mut changed = false;
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        changed |= match op {
            Op::Put(put) => rewrite_put(keys, put, limit)?,
            Op::Txn(nested) => rewrite_txn(keys, nested, limit)?,
            Op::Range(_) | Op::Delete(_) => false,
        };
    }
    Ok(changed)
}

fn rewrite_put(
    keys: &DataKeys,
    put: &mut PutOp,
    limit: &mut ExpansionLimit,
) -> Result<bool, Vec<Diagnostic>> {
    let is_registration = put.key.starts_with(ENDPOINT_PREFIX.as_bytes());
    let stored = if put.ignore_value {
        None
    } else if is_config(&put.key) && put.lease == 0 {
        stored_resource(keys, put)?
    } else if is_registration && check_registration(&put.key, &put.value).is_some() {
        canonical_registration(&put.value)
    } else {
        None
    };
    let Some(stored) = stored else {
        return Ok(false);
    };
    limit.add_input(put.value.len());
    let refuse = |text: String| {
        vec![Diagnostic::new(
            String::from_utf8_lossy(&put.key),
            "",
            &text,
        )]
    };
    limit.charge(stored.len()).map_err(refuse)?;
    put.value = stored.into();
    Ok(true)
}

/// The canonical JSON of a resource that is not in the stored form. Any private key in it has yet
/// to be sealed.
fn stored_resource(keys: &DataKeys, put: &PutOp) -> Result<Option<Vec<u8>>, Vec<Diagnostic>> {
    let key = String::from_utf8_lossy(&put.key);
    // A forwarded value is encrypted. If decryption fails, `seal_secrets` reports that.
    let Ok(opened) = keys.open_forwarded(&key, &put.value).transpose() else {
        return Ok(None);
    };
    let value = opened.as_deref().unwrap_or(&put.value);
    if parse_value(&key, value).is_ok() {
        return Ok(None);
    }
    Ok(Some(parse_put(&key, value)?.canonical_json()))
}

/// Records when each fault with `for` started: at `now`, unless `image` already has that fault.
/// The values must not be encrypted. One that does not parse is left for validation to reject.
pub(super) fn start_faults(image: &Image, mut command: Command, now: SystemTime) -> Command {
    match &mut command {
        Command::Put(put) => start_faults_of_put(image, put, now),
        Command::Txn(txn) => {
            for op in txn.success.iter_mut().chain(&mut txn.failure) {
                if let Op::Put(put) = op {
                    start_faults_of_put(image, put, now);
                }
            }
        }
        _ => {}
    }
    command
}

fn start_faults_of_put(image: &Image, put: &mut PutOp, now: SystemTime) {
    // Parsing a large resource twice is slow, and few have a fault. JSON may escape the key.
    let may_have_fault = |json: &str| json.contains("\"fault\"") || json.contains("\\u");
    if !is_config(&put.key) || !str::from_utf8(&put.value).is_ok_and(may_have_fault) {
        return;
    }
    let Ok(written) = parse_value(&String::from_utf8_lossy(&put.key), &put.value) else {
        return;
    };
    let stored = image.get(&put.key).map(|kv| kv.value());
    let started = written.clone().with_fault_starts_of(stored);
    let started = started.with_faults_started(now);
    if started != written {
        put.value = started.canonical_json().into();
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::Machine;
    use store_server::Admission;

    use super::*;
    use crate::admission::ConfigAdmission;
    use crate::cache::ConfigCache;

    const KEY: &str = "/skein/config/default/Cluster/x";
    const STORED: &str = r#"{"schema":1,"kind":"Cluster","name":"x","endpoints":["10.0.0.1:80"],"connect_timeout":"250ms"}"#;
    const YAML: &str = "endpoints: [10.0.0.1:80]\nconnect_timeout: 0.25s\n";

    /// The stored value or the error for a put, both forwarded and direct.
    fn admit(key: &'static str, value: &str) -> [Result<String, String>; 2] {
        let admission = ConfigAdmission::new(ConfigCache::default(), DataKeys::for_test());
        let direct = Command::Put(PutOp::new(key, value.to_owned()));
        [admission.seal_for_forwarding(direct.clone()), direct].map(|command| {
            match admission.admit(&Machine::new().image(), command) {
                Ok(Command::Put(put)) => Ok(String::from_utf8(put.value.to_vec()).unwrap()),
                Ok(other) => panic!("{other:?}"),
                Err(refusal) => Err(refusal.message),
            }
        })
    }

    #[test]
    fn yaml_and_lenient_json_are_stored_as_canonical_json() {
        for value in [YAML, &STORED.replace("250ms", "0.25s")] {
            for stored in admit(KEY, value) {
                assert_eq!(stored.unwrap(), STORED);
            }
        }
    }

    #[test]
    fn strict_json_is_stored_unchanged() {
        let value = STORED.replace("250ms", "60s").replace(',', ", ");
        for stored in admit(KEY, &value) {
            assert_eq!(stored.unwrap(), value);
        }
    }

    #[test]
    fn errors_refer_to_the_original_yaml() {
        for refusal in admit(KEY, &format!("{YAML}lb_policy: x")) {
            assert!(
                refusal
                    .unwrap_err()
                    .ends_with("here it is `balance` (value:3:1)")
            );
        }
        let host = "domains: ['*']\nroutes: [{to: nowhere}]";
        for refusal in admit("/skein/config/default/VirtualHost/x", host) {
            assert!(refusal.unwrap_err().contains("`nowhere`"));
        }
    }

    #[test]
    fn the_puts_of_a_transaction_share_one_limit_on_aliases() {
        let aliases = String::from_iter((0..90).map(|it| format!(", k{it}: *a")));
        let value = format!(
            "{YAML}annotations: {{a: &a {}{aliases}}}",
            "x".repeat(10_000)
        );
        let rewritten = |count| {
            let txn = TxnOp {
                compares: Vec::new(),
                success: vec![Op::Put(PutOp::new(KEY, value.clone())); count],
                failure: Vec::new(),
            };
            rewrite(&DataKeys::for_test(), Command::Txn(txn)).map(drop)
        };
        assert_eq!(rewritten(2), Ok(()));
        assert!(rewritten(20).unwrap_err()[0].message.contains("expands to"));
    }

    #[test]
    fn the_private_key_of_a_yaml_secret_is_sealed() {
        let key = rcgen::KeyPair::generate().unwrap();
        let parameters = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        let (chain, pem) = (
            parameters.self_signed(&key).unwrap().pem(),
            key.serialize_pem(),
        );
        let yaml = format!("certificate_chain: {chain:?}\nprivate_key: {pem:?}\n");
        for stored in admit("/skein/config/default/Secret/x", &yaml) {
            let stored = stored.unwrap();
            assert!(
                stored.contains("private_key") && !stored.contains(pem.lines().nth(1).unwrap())
            );
        }
    }

    #[test]
    fn both_branches_of_a_transaction_and_registrations_are_rewritten() {
        const ENDPOINT: &str = "/skein/endpoints/default/web/1";
        let txn = Command::Txn(TxnOp {
            compares: Vec::new(),
            success: vec![Op::Put(PutOp::new(
                ENDPOINT,
                "address: 10.0.0.1:80\nweight: '2'",
            ))],
            failure: vec![Op::Put(PutOp::new(KEY, YAML))],
        });
        let admission = ConfigAdmission::new(ConfigCache::default(), DataKeys::for_test());
        let Ok(Command::Txn(txn)) = admission.admit(&Machine::new().image(), txn) else {
            panic!("the transaction is valid");
        };
        assert_eq!(txn.failure, [Op::Put(PutOp::new(KEY, STORED))]);
        let [Op::Put(registration)] = &txn.success[..] else {
            panic!("{txn:?}");
        };
        assert!(
            registration
                .value
                .starts_with(br#"{"address":"10.0.0.1:80","weight":2,"#)
        );
    }
}
