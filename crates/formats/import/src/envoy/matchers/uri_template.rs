//! Envoy's URI templates, such as `/videos/*/{id}/{rest=**}.ts`, for matching and rewriting.

use proxy_config::{PathTemplate, Pattern};
use serde_json::{Value, json};

use super::path::Path;
use super::text::escape;

#[derive(Debug, Clone)]
pub(crate) struct UriTemplate {
    /// Has one group for each variable.
    regex: String,
    variables: Vec<String>,
    /// Skein's form, which exists if every variable and wildcard is one whole segment.
    native: Option<String>,
}

impl UriTemplate {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (mut regex, mut native) = (String::new(), String::new());
        let mut variables = Vec::new();
        let mut is_native = true;
        let mut rest = text;
        loop {
            let (glob, tail) = rest.split_once('{').unwrap_or((rest, ""));
            regex.push_str(&glob_regex(glob));
            is_native &= !glob.contains('*');
            native.push_str(glob);
            if tail.is_empty() {
                break;
            }
            let (variable, after) = tail.split_once('}')?;
            let (name, glob) = variable.split_once('=').unwrap_or((variable, "*"));
            regex.push_str(&format!("({})", glob_regex(glob)));
            is_native &= glob == "*";
            native.push_str(&format!("{{{name}}}"));
            variables.push(name.to_owned());
            rest = after;
        }
        regex.parse::<Pattern>().ok()?;
        is_native &= native.parse::<PathTemplate>().is_ok();
        Some(Self {
            regex,
            variables,
            native: is_native.then_some(native),
        })
    }

    pub(crate) fn path(&self) -> Path {
        let native = self.native.clone().map(Path::Template);
        native.unwrap_or_else(|| Path::Regex(self.regex.clone()))
    }

    /// The `rewrite` that builds `template` from the variables, on a route that matches `path`.
    pub(crate) fn rewrite(&self, template: &str, path: &Path) -> Option<Value> {
        if self.native.is_some() && *path == self.path() {
            return Some(json!({"path_template": template}));
        }
        let mut substitution = template.to_owned();
        for (index, name) in self.variables.iter().enumerate().take(9) {
            substitution =
                substitution.replace(&format!("{{{name}}}"), &format!("\\{}", index + 1));
        }
        let pattern = format!("^{}$", self.regex);
        (!substitution.contains('{'))
            .then(|| json!({"path_regex": {"pattern": pattern, "substitution": substitution}}))
    }
}

fn glob_regex(glob: &str) -> String {
    let segments = |part: &str| {
        part.split('*')
            .map(escape)
            .collect::<Vec<_>>()
            .join("[^/]+")
    };
    glob.split("**")
        .map(segments)
        .collect::<Vec<_>>()
        .join(".*")
}
