//! The maintenance page: an `if (-f FILE)` of a server that responds with that file.

use serde_json::{Value, json};

use super::merge::{fixed_files, further_guards};
use crate::finding::Impact::Behavior;
use crate::nginx::request::{Flow, Request};
use crate::nginx::syntax::{Directive, SCRIPT};

const OTHER_TEST: &str = "a route can test a file only as a maintenance page: once, in a `server` \
                          block that then responds with that file";

#[derive(Clone, Default)]
pub(in crate::nginx::request) struct Maintenance<'a> {
    /// The route's `maintenance`.
    pub(in crate::nginx::request) page: Value,
    test: Option<&'a Directive>,
    /// The file that is taken to exist.
    assumed: Option<String>,
}

impl<'a> Request<'_, 'a> {
    /// Whether the file `name` exists. Routes are made for its absence, and get it as their page.
    pub(in crate::nginx::request) fn file_exists(
        &mut self,
        test: &'a Directive,
        name: &str,
    ) -> Result<bool, String> {
        let (file, known) = (self.file_name(name)?, &self.state.maintenance);
        if let Some(assumed) = &known.assumed {
            return (*assumed == file)
                .then_some(true)
                .ok_or_else(|| OTHER_TEST.into());
        }
        let is_repeated = known.test.is_some_and(|it| std::ptr::eq(it, test));
        if is_repeated || (self.state.is_error_page && self.location().is_none()) {
            return Ok(false);
        } else if known.test.is_some() || self.state.redirects > 0 {
            return Err(OTHER_TEST.to_owned());
        }
        // Only the file remains of the page's location, so its other findings do not apply.
        let findings = std::mem::take(&mut self.cx.findings);
        let page = self.detour(|it| it.maintenance_page(test, &file));
        self.cx.findings = findings;
        (self.state.maintenance.page, self.state.maintenance.test) = (page?, Some(test));
        let root = self.state.maintenance.page["root"]
            .as_str()
            .unwrap_or_default();
        self.report(
            Behavior,
            &format!("nodes need a --files-root that contains {root} and the targets of its links, such as Capistrano's shared directory; otherwise the page is ignored"),
        );
        self.report(Behavior, "the maintenance page has `Cache-Control: no-store` and the headers of the request's location; a write gets it with a 503 instead of a 405, and no other 503 has it");
        Ok(false)
    }

    /// Whether the server's own page for 503 is only for maintenance, and so usually missing.
    pub(in crate::nginx::request) fn reserves_503(&self) -> bool {
        let tests_file =
            |it: &Directive| it.args.iter().any(|it| it.trim_start_matches('(') == "-f");
        let refuses = |it: &Directive| it.all(SCRIPT).any(|it| it.args == ["503"]);
        self.state.maintenance.assumed.is_none()
            && self
                .server()
                .all(SCRIPT)
                .any(|it| tests_file(it) && refuses(it))
            && self
                .state
                .scope
                .0
                .iter()
                .skip(2)
                .all(|it| it.get("error_page").is_none())
    }

    fn file_name(&mut self, name: &str) -> Result<String, String> {
        self.detour(|it| {
            if name.contains("document_root") {
                let root = it.file(&"/".into())?.ok_or(OTHER_TEST)?.root;
                (it.state.variables).insert("document_root".to_owned(), root.as_str().into());
            }
            Ok(it.text(name)?.replace("//", "/"))
        })
    }

    fn maintenance_page(&mut self, test: &'a Directive, file: &str) -> Result<Value, String> {
        self.state.maintenance.assumed = Some(file.to_owned());
        let (target, status) = match self.enter_if(test)? {
            Flow::Reply(reply) if reply.fields == json!({"respond": {"status": 503}}) => {
                let page = self.page_for(503).ok_or(OTHER_TEST)?;
                let status = match page.args.iter().find_map(|it| it.strip_prefix('=')) {
                    None | Some("503") => None,
                    Some("" | "200") => Some(200),
                    Some(_) => return Err(OTHER_TEST.to_owned()),
                };
                (self.follow(page, None)?, status)
            }
            flow @ (Flow::Last | Flow::Break) if self.state.is_rewritten => {
                self.state.keeps_prefix = matches!(flow, Flow::Break);
                (self.dispatch()?, Some(200))
            }
            _ => return Err(OTHER_TEST.to_owned()),
        };
        if further_guards(&target, &[])
            .iter()
            .any(|it| it.get("rate_limit").is_none())
        {
            return Err(
                "a maintenance page is public; exempt its location from the access rules"
                    .to_owned(),
            );
        }
        let root = target["files"]["root"].as_str().ok_or(OTHER_TEST)?;
        let path = file.strip_prefix(root).ok_or(OTHER_TEST)?;
        // Candidates such as `$uri/index.html` and `$uri.html` may precede the file.
        let tried = fixed_files(&target).unwrap_or_default();
        let mut names = tried.iter().filter_map(|it| it["file"].as_str());
        match names.find(|it| *it == path || !it.starts_with(path)) == Some(path) {
            true => Ok(json!({"root": root, "path": path, "status": status})),
            false => Err(OTHER_TEST.to_owned()),
        }
    }
}
