//! The check of certificates.

use super::check::{Check, failure_if, name_nodes};
use super::facts::{Facts, Refusal};
use crate::problem::{Code, resource_subject};
use crate::view::{Health, Outcome};

pub(super) fn check(facts: &Facts) -> Check {
    let mut check = Check::new("certificates");
    let rows = &facts.certificates;
    for row in rows.iter().filter(|row| row.health >= Health::Degraded) {
        let mut message = format!("{} {} is {}", row.kind, row.name, row.state);
        message.extend(row.last_error.iter().flat_map(|error| [": ", error]));
        if row.kind == "file" {
            message += &format!("; used by {}", name_nodes(&row.used_by));
        }
        let remedy = match row.kind.as_str() {
            "managed" => "see `skein cert list`, fix the cause, and run `skein cert renew`",
            "node" => "check that the node can reach a server, which renews it",
            "service" => "see `skein cert list --services`; its node must reach a server",
            "ca" => "run `skein ca rotate`",
            _ => "replace it; nodes load the new one without a restart",
        };
        let is_failing = row.health == Health::Failing;
        let code = match (row.kind.as_str(), row.state.as_str()) {
            ("service", _) if is_failing => Code::ServiceCertificateMissing,
            ("service", _) => Code::ServiceCertificateOverdue,
            (_, "expired") => Code::CertificateExpired,
            _ if row.not_after_ms.is_none() => Code::CertificateMissing,
            _ => Code::CertificateExpiring,
        };
        let found = check
            .add(code, failure_if(is_failing), None, message, remedy)
            .about(&row.name);
        let nodes = row.used_by.iter().filter_map(|it| it.strip_prefix("node "));
        found.nodes.extend(nodes.map(str::to_owned));
        if row.kind == "secret" {
            found
                .related
                .push(resource_subject(&format!("Secret/{}", row.name)));
        }
    }
    for Refusal {
        resource,
        explanation,
    } in &facts.uncovered_domains
    {
        let found = check.add(
            Code::CertificateMissing,
            Outcome::Warning,
            None,
            format!("{resource}: {}", explanation.cause),
            explanation.remedy_or("add a certificate"),
        );
        found.about(resource_subject(resource));
    }
    for (node, symptoms) in facts.symptoms() {
        for (resource, error) in &symptoms.unusable_certificates {
            let subject = resource_subject(resource);
            let message = format!("{subject} keeps its previous certificates: {error}");
            check
                .warn(
                    Code::CertificateUnusable,
                    node,
                    message,
                    "replace the files",
                )
                .about(subject);
        }
    }
    check.finish(match rows.len() {
        0 => "the mesh uses no certificates".to_owned(),
        count => format!("{count} checked; none needs attention"),
    })
}
