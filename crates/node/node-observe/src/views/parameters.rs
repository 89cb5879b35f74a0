//! The parameters of a query. Errors never quote a value, which could be anything.

use mesh_report::merge::Search;
use mesh_report::view::{ViewError, ViewName};

/// The maximum size of all names and values of one query.
const PARAMETER_BYTES_MAX: usize = 16 * 1024;
/// The maximum `limit`; a larger one is reduced to it.
pub(super) const ROWS_MAX: usize = 20_000;

/// Parameters that the view accepts. An empty value counts as absent, as a form sends it.
#[derive(Debug, Clone, Default)]
pub(super) struct Parameters(Vec<(String, String)>);

impl Parameters {
    pub(super) fn new(view: ViewName, mut pairs: Vec<(String, String)>) -> Result<Self, ViewError> {
        let sizes = pairs.iter().map(|(name, value)| name.len() + value.len());
        if sizes.sum::<usize>() > PARAMETER_BYTES_MAX {
            return Err(ViewError::Invalid(format!(
                "the parameters exceed {PARAMETER_BYTES_MAX} bytes; shorten them"
            )));
        }
        let accepted = view.spec().parameters;
        if !pairs.iter().all(|(name, _)| accepted.contains(&&**name)) {
            return Err(ViewError::Invalid(match accepted {
                [] => format!("the view `{view}` has no parameters; remove them"),
                _ => format!("unknown parameter; use {}", accepted.join(", ")),
            }));
        }
        pairs.retain(|(_, value)| !value.is_empty());
        Ok(Self(pairs))
    }

    /// Every value of a parameter.
    pub(super) fn all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        let named = self.0.iter().filter(move |(known, _)| known == name);
        named.map(|(_, value)| value.as_str())
    }

    /// The last value of a parameter.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.all(name).last()
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<u64>, ViewError> {
        let number = self.text(name).map(str::parse).transpose();
        number.map_err(|_| ViewError::Invalid(format!("invalid `{name}`; use a whole number")))
    }

    /// What the value stands for among `choices`.
    pub(super) fn choice<T: Copy>(
        &self,
        name: &str,
        choices: &[(&str, T)],
    ) -> Result<Option<T>, ViewError> {
        let choose = |text| {
            let found = choices.iter().find(|(known, _)| *known == text);
            found.map(|(_, value)| *value).ok_or_else(|| {
                let known: Vec<&str> = choices.iter().map(|(known, _)| *known).collect();
                ViewError::Invalid(format!("invalid `{name}`; use {}", known.join(", ")))
            })
        };
        self.text(name).map(choose).transpose()
    }

    /// The maximum number of rows.
    pub(super) fn limit(&self, default: usize) -> Result<usize, ViewError> {
        let limit = self.number("limit")?;
        Ok(limit.map_or(default, |limit| limit.min(ROWS_MAX as u64) as usize))
    }

    pub(super) fn search(&self) -> Search {
        Search::new(self.text("search").unwrap_or_default())
    }

    /// The `cluster` parameter, as `namespace/name`, or as `namespace/service:name` for a Service. It
    /// may start with its kind, as a problem's subject does. Otherwise `means_service` decides,
    /// given the namespace and the name.
    pub(super) fn cluster(&self, means_service: impl Fn(&str, &str) -> bool) -> Option<String> {
        let text = self.text("cluster")?;
        let (kind, path) = match text.split_once('/') {
            Some((kind @ ("Cluster" | "Service"), path)) => (Some(kind), path),
            _ => (None, text),
        };
        let default = (proxy_config::DEFAULT_NAMESPACE, path);
        let (namespace, name) = path.split_once('/').unwrap_or(default);
        let is_service = kind.map_or_else(|| means_service(namespace, name), |it| it == "Service");
        let prefix = if is_service { "service:" } else { "" };
        Some(format!("{namespace}/{prefix}{name}"))
    }
}

/// Cuts `rows` down to `limit`, and returns how many that removed.
pub(super) fn truncate<T>(rows: &mut Vec<T>, limit: usize) -> usize {
    let omitted = rows.len().saturating_sub(limit);
    rows.truncate(limit);
    omitted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn top(pairs: &[(&str, &str)]) -> Result<Parameters, ViewError> {
        let pairs = pairs.iter().map(|(a, b)| (a.to_string(), b.to_string()));
        Parameters::new(ViewName::Top, pairs.collect())
    }

    #[test]
    fn an_empty_value_is_absent_and_a_limit_is_capped() {
        assert_eq!(top(&[("limit", "")]).unwrap().limit(7), Ok(7));
        let huge = top(&[("limit", "18446744073709551615")]).unwrap();
        assert_eq!(huge.limit(7), Ok(ROWS_MAX));
    }

    #[test]
    fn a_cluster_may_be_named_by_its_service() {
        for (text, expected) in [
            ("api", "default/service:api"),
            ("shop/api", "shop/service:api"),
            ("service:api", "default/service:api"),
            ("web", "default/web"),
            ("Service/web", "default/service:web"),
            ("Service/shop/web", "shop/service:web"),
            ("Cluster/api", "default/api"),
        ] {
            let parameters = Parameters(vec![("cluster".to_owned(), text.to_owned())]);
            let cluster = parameters.cluster(|_, name| name == "api");
            assert_eq!(cluster.as_deref(), Some(expected));
        }
    }

    #[test]
    fn errors_name_what_is_accepted() {
        let unknown = top(&[("serach", "x")]).unwrap_err().to_string();
        assert!(unknown.ends_with("use details, by, sort, search, node, limit"));
        let bad = top(&[("by", "\u{1b}[2J"), ("limit", "-1")]).unwrap();
        let error = bad.choice("by", &[("a", 1), ("b", 2)]).unwrap_err();
        assert_eq!(error.to_string(), "invalid `by`; use a, b");
        assert!(bad.limit(7).is_err());
        assert!(top(&[("search", &"x".repeat(PARAMETER_BYTES_MAX))]).is_err());
    }
}
