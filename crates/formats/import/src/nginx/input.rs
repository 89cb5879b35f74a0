//! Builds one tree from files, their includes, templates, fragments and the output of `nginx -T`.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use glob::{MatchOptions, Pattern};
use proxy_syntax::tree::INPUT_BYTES_MAX;
use proxy_syntax::{Diagnostic, Location};

use super::syntax::{DEPTH_MAX, Directive, invalid, parse, pieces, too_deep};

/// The most includes that are followed, counting repetitions.
const INCLUDES_MAX: usize = 20_000;
/// The most directives, which are counted before they are parsed.
const DIRECTIVES_MAX: usize = 200_000;
/// The longest part of a path that is a glob, because matching recurses for each `*`.
const GLOB_BYTES_MAX: usize = 255;
/// As in glob(3), which nginx uses, no wildcard matches a leading dot.
const GLOB_OPTIONS: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: true,
};
/// Where nginx's packages keep its config.
const CONFIG_DIRECTORY: &str = "/etc/nginx";
const DUMP_MARKER: &str = "# configuration file ";
/// An entry of `types` that stands for Skein's own table.
pub(super) const BUILTIN_TYPES: &str = "builtin";
const MIME_TYPES: &str = "types { builtin; }";
/// The effect of the files that come with nginx and certbot, for use when they are not at hand.
const STANDARD_FILES: [(&str, &str); 6] = [
    ("mime.types", MIME_TYPES),
    ("options-ssl-nginx.conf", ""),
    ("fastcgi_params", ""),
    ("fastcgi.conf", ""),
    ("uwsgi_params", ""),
    (
        "proxy_params",
        "proxy_set_header Host $http_host; proxy_set_header X-Real-IP $remote_addr; \
         proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; \
         proxy_set_header X-Forwarded-Proto $scheme;",
    ),
];

/// Access to the files that an nginx config names.
pub trait FileSystem {
    /// The text of a file; `None` if there is none.
    ///
    /// # Errors
    /// The file exists, but cannot be read.
    fn read(&self, path: &Path) -> Result<Option<String>, String>;

    /// The names in a directory; none if there is no such directory.
    ///
    /// # Errors
    /// The directory exists, but cannot be read.
    fn list(&self, directory: &Path) -> Result<Vec<String>, String>;
}

/// What an nginx config refers to.
#[derive(Clone, Copy, Default)]
pub struct Environment<'a> {
    /// The values of a template's `${NAME}` and `$NAME`.
    pub variables: &'a [(String, String)],
    /// The source of includes and password files.
    pub files: Option<&'a dyn FileSystem>,
}

pub(super) struct Loader<'a> {
    environment: Environment<'a>,
    /// The files in the output of `nginx -T`.
    dumped: Vec<(&'a str, &'a str)>,
    /// The directory of the first input.
    base: PathBuf,
    open: Vec<String>,
    /// The texts of the included files, which identify them under any name.
    included: HashSet<String>,
    bytes: usize,
    includes: usize,
    directives: usize,
}

impl<'a> Loader<'a> {
    /// Also returns the main block. It has one `http`, and only the includes that found no file.
    pub(super) fn load(
        inputs: &[(&'a str, &'a str)],
        environment: Environment<'a>,
    ) -> Result<(Self, Directive), Vec<Diagnostic>> {
        let (mut roots, mut dumped) = (Vec::new(), Vec::new());
        for &(name, text) in inputs {
            let files = split_dump(text.trim_start_matches('\u{feff}'));
            roots.push(files.first().copied().unwrap_or((name, text)));
            dumped.extend(files);
        }
        let first = roots.first().map_or("-", |it| it.0);
        let at = Location {
            file: first.into(),
            line: 1,
            column: 1,
        };
        let base = Path::new(first)
            .parent()
            .map(Path::to_owned)
            .unwrap_or_default();
        let mut loader = Self {
            environment,
            dumped,
            base,
            open: Vec::new(),
            included: HashSet::new(),
            bytes: 0,
            includes: 0,
            directives: 0,
        };
        let files = roots
            .iter()
            .map(|(name, text)| loader.file(name, text, &at, 0));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        let (mut main, mut http) = (Vec::new(), Vec::new());
        for (file, (_, text)) in files.into_iter().zip(roots) {
            if !loader.included.contains(text) {
                place(file, &mut main, &mut http);
            }
        }
        // The main file, which has `events`, is missing. It usually includes the table.
        if main.iter().all(|it| it.name != "events") {
            http.extend(parse("mime.types", MIME_TYPES)?);
        }
        main.push(Directive::new("http", Some(http), at.clone()));
        Ok((loader, Directive::new("main", Some(main), at)))
    }

    fn file(
        &mut self,
        name: &str,
        text: &str,
        at: &Location,
        depth: usize,
    ) -> Result<Vec<Directive>, Vec<Diagnostic>> {
        if self.open.iter().any(|it| it == name) {
            return Err(invalid(
                at,
                format!("{name} includes itself"),
                "remove this include",
            ));
        }
        let mut expanded = String::new();
        for piece in pieces(text.trim_start_matches('\u{feff}')) {
            let mut variables = self.environment.variables.iter();
            let value = variables
                .rfind(|it| Some(&*it.0) == piece.variable)
                .map_or(piece.text, |it| &it.1);
            self.bytes += value.len();
            if self.bytes > INPUT_BYTES_MAX {
                let message = format!(
                    "the config with its includes is larger than {} MiB",
                    INPUT_BYTES_MAX >> 20
                );
                return Err(invalid(at, message, "import it in parts"));
            }
            expanded.push_str(value);
        }
        self.directives += expanded
            .bytes()
            .filter(|it| matches!(it, b';' | b'{'))
            .count();
        if self.directives > DIRECTIVES_MAX {
            let message = format!("there are more than {DIRECTIVES_MAX} directives");
            return Err(invalid(at, message, "import the config in parts"));
        }
        self.open.push(name.to_owned());
        let directives = self.expand(parse(name, &expanded)?, depth);
        self.open.pop();
        directives
    }

    fn expand(
        &mut self,
        directives: Vec<Directive>,
        depth: usize,
    ) -> Result<Vec<Directive>, Vec<Diagnostic>> {
        let mut all = Vec::new();
        for mut directive in directives {
            if depth > DEPTH_MAX {
                return Err(too_deep(&directive.at));
            }
            if let Some(block) = directive.block.take() {
                directive.block = Some(self.expand(block, depth + 1)?);
            } else if directive.name == "include"
                && directive.args.len() == 1
                && let Some(included) = self.include(directive.arg(0), &directive.at, depth + 1)?
            {
                all.extend(included);
                continue;
            }
            all.push(directive);
        }
        Ok(all)
    }

    fn include(
        &mut self,
        pattern: &str,
        at: &Location,
        depth: usize,
    ) -> Result<Option<Vec<Directive>>, Vec<Diagnostic>> {
        let name = pattern.rsplit('/').next().unwrap_or_default();
        let mut files = self
            .find(pattern, true)
            .map_err(|error| invalid(at, error, "import the output of `nginx -T` instead"))?;
        self.includes += files.len().max(1);
        if self.includes > INCLUDES_MAX {
            return Err(invalid(
                at,
                format!("there are more than {INCLUDES_MAX} includes"),
                "import the config in parts",
            ));
        }
        if files.is_empty() {
            let Some((_, text)) = STANDARD_FILES.iter().find(|it| it.0 == name) else {
                // A dump has every file that matched.
                return Ok((!self.dumped.is_empty() && is_glob(pattern)).then(Vec::new));
            };
            files.push((pattern.to_owned(), (*text).to_owned()));
        }
        let mut all = Vec::new();
        for (name, text) in files {
            all.extend(self.file(&name, &text, at, depth)?);
            self.included.insert(text);
        }
        Ok(Some(all))
    }

    /// The names and texts of the matching files. A copy of `/etc/nginx` takes precedence over it.
    pub(super) fn find(
        &self,
        pattern: &str,
        is_config: bool,
    ) -> Result<Vec<(String, String)>, String> {
        if is_config && !self.dumped.is_empty() {
            let pattern = self.base.join(pattern);
            let parts = Vec::from_iter(pattern.iter().map(|part| (part, glob(part))));
            let is_match = |name: &Path| {
                name.iter().count() == parts.len()
                    && parts
                        .iter()
                        .zip(name)
                        .all(|((part, glob), name)| match glob {
                            Some(glob) => glob.matches_path_with(Path::new(name), GLOB_OPTIONS),
                            None => *part == name,
                        })
            };
            let files = self.dumped.iter().filter(|it| is_match(Path::new(it.0)));
            let mut files = Vec::from_iter(files.map(|it| (it.0.to_owned(), it.1.to_owned())));
            files.sort();
            return Ok(files);
        }
        let Some(system) = self.environment.files else {
            return Ok(Vec::new());
        };
        let pattern = Path::new(pattern);
        let relative = pattern.strip_prefix(CONFIG_DIRECTORY).unwrap_or(pattern);
        let mut candidates = vec![(self.base.as_path(), relative)];
        if ["conf.d", "sites-enabled", "sites-available"]
            .iter()
            .any(|it| self.base.ends_with(it))
        {
            candidates.extend(self.base.parent().map(|parent| (parent, relative)));
        }
        candidates.push((Path::new(CONFIG_DIRECTORY), pattern));
        let (mut files, mut bytes) = (Vec::new(), 0);
        for (directory, pattern) in candidates {
            for path in matching_paths(directory, pattern, system)? {
                // The caller refuses what exceeds the limit.
                if bytes <= INPUT_BYTES_MAX
                    && let Some(text) = system.read(&path)?
                {
                    bytes += text.len();
                    files.push((path.display().to_string(), text));
                }
            }
            if !files.is_empty() {
                break;
            }
        }
        Ok(files)
    }

    /// The absolute path of a certificate or key.
    pub(super) fn absolute(&self, path: &str) -> String {
        let base = if self.dumped.is_empty() {
            Path::new(CONFIG_DIRECTORY)
        } else {
            &self.base
        };
        base.join(path.trim_start_matches("./"))
            .display()
            .to_string()
    }
}

/// Sorts a file's directives into the main block and `http`. The body of a server gets its block.
fn place(file: Vec<Directive>, main: &mut Vec<Directive>, http: &mut Vec<Directive>) {
    let has = |names: &[&str]| file.iter().any(|it| names.contains(&&*it.name));
    let is_fragment = has(&["server"]) || !has(&["http", "events", "stream"]);
    let is_server = is_fragment && !has(&["server"]) && has(&["location", "listen"]);
    let mut server = Vec::new();
    for directive in file {
        match &*directive.name {
            "http" if directive.args.is_empty() => {
                http.extend(directive.block.into_iter().flatten())
            }
            "stream" => main.push(directive),
            _ if !is_fragment => main.push(directive),
            "upstream" | "map" | "geo" | "limit_req_zone" | "limit_conn_zone" => {
                http.push(directive)
            }
            _ if is_server => server.push(directive),
            _ => http.push(directive),
        }
    }
    if let Some(at) = server.first().map(|it| it.at.clone()) {
        http.push(Directive::new("server", Some(server), at));
    }
}

/// The files in the output of `nginx -T`; none for any other text.
fn split_dump(text: &str) -> Vec<(&str, &str)> {
    let (mut files, mut start, mut end) = (Vec::new(), 0, 0);
    for line in text.split_inclusive('\n') {
        end += line.len();
        if let Some(name) = line
            .trim_end()
            .strip_prefix(DUMP_MARKER)
            .and_then(|it| it.strip_suffix(':'))
        {
            files.push((name, ""));
            start = end;
        } else if line.starts_with("nginx: ") || line.trim().is_empty() {
            // Standard error may come before or after the files.
        } else if let Some(file) = files.last_mut() {
            file.1 = &text[start..end];
        } else if !line.contains(" [warn] ") {
            break;
        }
    }
    files
}

/// Whether `pattern` has wildcards, and all of them are supported.
pub(super) fn is_glob(pattern: &str) -> bool {
    let parts = Path::new(pattern).iter();
    let mut wild = parts
        .filter(|part| has_wildcard(&part.to_string_lossy()))
        .peekable();
    wild.peek().is_some() && wild.all(|part| glob(part).is_some())
}

fn has_wildcard(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// The pattern for one part of a path; `None` if that part is a plain name.
///
/// The library would misread `[^a]` and `[[:alpha:]]`. They count as plain names, so that the
/// include is reported as missing instead of selecting other files than nginx.
fn glob(part: &OsStr) -> Option<Pattern> {
    let text = part.to_str().filter(|text| has_wildcard(text))?;
    if text.len() > GLOB_BYTES_MAX || text.contains("[^") || text.contains("[:") {
        return None;
    }
    // For nginx, `**` is the same as `*`.
    let mut characters = Vec::from_iter(text.chars());
    characters.dedup_by(|next, previous| [*next, *previous] == ['*'; 2]);
    Pattern::new(&String::from_iter(characters)).ok()
}

/// The paths that `pattern` selects from `directory`, in the order in which nginx includes them.
fn matching_paths(
    directory: &Path,
    pattern: &Path,
    system: &dyn FileSystem,
) -> Result<Vec<PathBuf>, String> {
    let mut paths = vec![directory.to_owned()];
    for part in pattern {
        let Some(glob) = glob(part) else {
            paths.iter_mut().for_each(|path| path.push(part));
            continue;
        };
        let mut longer = Vec::new();
        for path in paths {
            let mut names = system.list(&Path::new(".").join(&path))?;
            names.retain(|name| glob.matches_with(name, GLOB_OPTIONS));
            longer.extend(names.iter().map(|name| path.join(name)));
            if longer.len() > INCLUDES_MAX {
                return Err(format!("more than {INCLUDES_MAX} files match"));
            }
        }
        paths = longer;
    }
    // Like glob(3), this compares whole paths, so `a-b/x` precedes `a/x`.
    paths.sort_by(|left, right| left.as_os_str().cmp(right.as_os_str()));
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [&str; 6] = [
        "/n[1]/b/x.conf",
        "/n[1]/a/x.conf",
        "/n[1]/a/1.conf",
        "/n[1]/a/.x.conf",
        "/n[1]/a-b/x.conf",
        "/n[1]/.c/x.conf",
    ];

    struct Files;

    impl FileSystem for Files {
        fn read(&self, path: &Path) -> Result<Option<String>, String> {
            let exists = FILES.map(Path::new).contains(&path);
            Ok(exists.then(String::new))
        }

        fn list(&self, directory: &Path) -> Result<Vec<String>, String> {
            let name = |file| Path::new(file).strip_prefix(directory).ok()?.iter().next();
            let mut names = Vec::from_iter(FILES.into_iter().filter_map(name));
            names.dedup();
            Ok(names
                .iter()
                .map(|name| name.display().to_string())
                .collect())
        }
    }

    #[test]
    fn a_glob_selects_the_same_files_in_the_same_order_as_nginx() {
        let directory = Path::new("/n[1]");
        for (pattern, expected) in [
            ("*/x.conf", "a-b/x.conf a/x.conf b/x.conf"),
            ("**/?.conf", "a-b/x.conf a/1.conf a/x.conf b/x.conf"),
            ("a/**.conf", "a/1.conf a/x.conf"),
            ("a/.*", "a/.x.conf"),
            ("a/?x.conf", ""),
            ("a/[0-9]*", "a/1.conf"),
            ("a/[!0-9]*", "a/x.conf"),
        ] {
            assert!(is_glob(pattern), "{pattern}");
            let paths = matching_paths(directory, Path::new(pattern), &Files).unwrap();
            let expected = expected.split_whitespace().map(|name| directory.join(name));
            assert_eq!(paths, Vec::from_iter(expected), "{pattern}");
        }
    }

    #[test]
    fn a_pattern_that_would_be_misread_is_a_plain_name() {
        for pattern in [
            "a/x.conf",
            "*/[^0-9]*",
            "[[:digit:]]*",
            "[a*",
            &"*a".repeat(200),
        ] {
            assert!(!is_glob(pattern), "{pattern}");
        }
    }
}
