//! Corrects the views of a server without a quorum, which takes the voters that are cut off from it
//! for down. Only a client that reaches them can tell the difference.

use super::{NETWORK_REMEDY, QuorumLoss};
use crate::problem::{Code, Problem};
use crate::view::{Doctor, Finding, Origin, Outcome, Overview};

impl QuorumLoss {
    /// Corrects the part that every view has.
    pub fn correct_origin(&self, origin: &mut Origin) {
        origin.quorum_loss = Some(self.notice());
        for missing in &mut origin.missing {
            if self.is_cut_off(&missing.node) {
                missing.reason = format!("is cut off from {}", self.reporter);
            }
        }
    }

    /// Corrects the findings and the problems.
    pub fn correct_doctor(&self, view: &mut Doctor) {
        for finding in &mut view.findings {
            let (code, subject) = (finding.code.as_deref(), finding.subject.as_deref());
            if let Some(correction) = self.correction(code, subject) {
                finding.code = Some(correction.code.as_str().to_owned());
                finding.message = correction.cause;
                finding.remedy = Some(correction.remedy.to_owned());
            }
        }
        // The refusal of a stop does not name the cause.
        if view.can_stop == Some(false) {
            let cause = Finding {
                check: "quorum".to_owned(),
                outcome: Outcome::Failure,
                message: self.to_string(),
                remedy: Some(self.remedy().to_owned()),
                ..Finding::default()
            };
            view.findings.insert(0, cause);
        }
        self.correct_problems(&mut view.problems);
    }

    /// Corrects the nodes' states and the problems.
    pub fn correct_overview(&self, view: &mut Overview) {
        for node in view.nodes.iter_mut().filter(|it| self.is_cut_off(&it.name)) {
            "cut off".clone_into(&mut node.state);
        }
        self.correct_problems(&mut view.problems);
    }

    fn correct_problems(&self, problems: &mut [Problem]) {
        for problem in problems {
            let subject = &problem.subject;
            let Some(correction) = self.correction(Some(&problem.code), Some(subject)) else {
                continue;
            };
            problem.message = match correction.code {
                Code::NoQuorum => correction.cause.clone(),
                _ => format!("node {subject} {}", correction.cause),
            };
            problem.command = correction.code.command(subject);
            correction.code.as_str().clone_into(&mut problem.code);
            correction.remedy.clone_into(&mut problem.remedy);
            problem.cause = correction.cause;
        }
    }

    fn correction(&self, code: Option<&str>, subject: Option<&str>) -> Option<Correction> {
        let (code, subject) = code.zip(subject)?;
        if code == Code::NoQuorum.as_str() {
            return Some(Correction {
                code: Code::NoQuorum,
                cause: self.effect_on(&self.reporter),
                remedy: self.remedy(),
            });
        }
        (code == Code::NodeDown.as_str() && self.is_cut_off(subject)).then(|| Correction {
            code: Code::NodeUnseen,
            cause: format!("runs, but is cut off from {}", self.reporter),
            remedy: NETWORK_REMEDY,
        })
    }
}

/// What a problem should have said.
struct Correction {
    code: Code,
    cause: String,
    remedy: &'static str,
}
