//! The rules for Secrets.

use crate::resource::SecretSpec;
use crate::validation::Findings;

pub(crate) fn check(spec: &SecretSpec, findings: &mut Findings) {
    let pair = (
        spec.certificate_chain.is_some(),
        spec.private_key.is_some(),
        spec.trusted_ca.is_some(),
    );
    let (path, text) = match pair {
        (true, true, false) | (false, false, true) => return,
        (false, false, false) => (
            "",
            "there is nothing in it; give `certificate_chain` and `private_key`, or `trusted_ca`",
        ),
        (_, _, true) => (
            "trusted_ca",
            "a Secret has one use; make another one for the CAs",
        ),
        (false, true, false) => (
            "certificate_chain",
            "a private key alone serves nobody; give its certificate, too",
        ),
        (true, false, false) => (
            "private_key",
            "a certificate alone serves nobody; give its private key, or CAs as `trusted_ca`",
        ),
    };
    findings.refuse_if(true, path, || text.into());
}
