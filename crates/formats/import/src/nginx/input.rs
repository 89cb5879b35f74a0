//! Builds one tree from files, their includes, templates, fragments and the output of `nginx -T`.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use proxy_syntax::tree::INPUT_BYTES_MAX;
use proxy_syntax::{Diagnostic, Location};

use super::syntax::{DEPTH_MAX, Directive, invalid, parse, pieces, too_deep};

/// The most includes that are followed, counting repetitions.
const INCLUDES_MAX: usize = 20_000;
/// The most directives, which are counted before they are parsed.
const DIRECTIVES_MAX: usize = 200_000;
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
            let is_match = |name: &Path| {
                name.iter().count() == pattern.iter().count()
                    && pattern.iter().zip(name).all(|(pattern, name)| {
                        glob(pattern.as_encoded_bytes(), name.as_encoded_bytes())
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
        let mut candidates = vec![self.base.join(relative)];
        if ["conf.d", "sites-enabled", "sites-available"]
            .iter()
            .any(|it| self.base.ends_with(it))
        {
            candidates.push(self.base.with_file_name(relative));
        }
        candidates.push(Path::new(CONFIG_DIRECTORY).join(pattern));
        let (mut files, mut bytes) = (Vec::new(), 0);
        for candidate in candidates {
            for path in matching_paths(&candidate, system)? {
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

pub(super) fn is_glob(pattern: &str) -> bool {
    pattern.contains(['*', '?']) && !pattern.contains('[')
}

fn matching_paths(pattern: &Path, system: &dyn FileSystem) -> Result<Vec<PathBuf>, String> {
    let mut paths = vec![PathBuf::new()];
    for part in pattern {
        let mut longer = Vec::new();
        for path in paths {
            if !is_glob(&part.to_string_lossy()) {
                longer.push(path.join(part));
                continue;
            }
            let mut names = system.list(&Path::new(".").join(&path))?;
            names.retain(|it| !it.starts_with('.') && glob(part.as_encoded_bytes(), it.as_bytes()));
            names.sort();
            longer.extend(names.iter().map(|it| path.join(it)));
            if longer.len() > INCLUDES_MAX {
                return Err(format!("more than {INCLUDES_MAX} files match"));
            }
        }
        paths = longer;
    }
    Ok(paths)
}

/// Matches `*` and `?`. Only the latest `*` ever needs to be retried.
fn glob(mut pattern: &[u8], mut name: &[u8]) -> bool {
    let mut retry: Option<(&[u8], &[u8])> = None;
    loop {
        match (pattern, name, retry) {
            ([], [], _) => return true,
            ([b'*', rest @ ..], ..) => (pattern, retry) = (rest, Some((rest, name))),
            ([wanted, rest @ ..], [byte, tail @ ..], _) if wanted == byte || *wanted == b'?' => {
                (pattern, name) = (rest, tail)
            }
            (.., Some((rest, [_, tail @ ..]))) => {
                (pattern, name, retry) = (rest, tail, Some((rest, tail)))
            }
            _ => return false,
        }
    }
}
