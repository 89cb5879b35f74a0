//! `skein import nginx`: its flags, and its access to the files that a config includes.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use cli_base::client::runner::run_local;
use cli_base::error::CommandError;
use import::{Conversion, Environment, FileSystem};
use proxy_syntax::decode_text;
use proxy_syntax::tree::INPUT_BYTES_MAX;

use super::config::{ImportConfig, check_secret, invalid_input};

#[derive(Debug, clap::Args)]
#[command(mut_arg("files", |it| it.help("Config files, directories, or `-` for standard input; together they are one config")))]
pub struct ImportNginx {
    #[command(flatten)]
    config: ImportConfig,
    /// The value of a template's variable; without one, that of the environment; repeatable
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = parse_variable)]
    env: Vec<(String, String)>,
}

impl ImportNginx {
    pub(super) fn run(self) -> ExitCode {
        run_local(self.config.output, |output| {
            self.config.report(&self.convert()?, output)
        })
    }

    fn convert(&self) -> Result<Conversion, CommandError> {
        let files = self
            .config
            .files
            .iter()
            .map(|it| config_files(it))
            .collect::<Result<Vec<_>, _>>();
        let mut texts = Vec::new();
        for path in files.map_err(CommandError::failed)?.concat() {
            texts.push((
                path.display().to_string(),
                read_text(&path).map_err(CommandError::failed)?,
            ));
        }
        let inputs = Vec::from_iter(texts.iter().map(|(name, text)| (&**name, &**text)));
        let environment = Environment {
            variables: &self.env,
            files: Some(&Disk),
        };
        import::convert_nginx(
            &inputs,
            environment,
            &self.config.options(None),
            &check_secret,
        )
        .map_err(|errors| invalid_input(&errors))
    }
}

/// For a directory: its `nginx.conf`, or else its config files. In `sites-enabled`, any name counts.
fn config_files(path: &Path) -> Result<Vec<PathBuf>, String> {
    if path == Path::new("-") || !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut names = Disk.list(path)?;
    names.retain(|it| !it.starts_with('.') && path.join(it).is_file());
    names.sort();
    if names.iter().any(|it| it == "nginx.conf") {
        names = vec!["nginx.conf".to_owned()];
    } else if !path.ends_with("sites-enabled") && !path.ends_with("sites-available") {
        names.retain(|it| it.ends_with(".conf") || it.ends_with(".template"));
    }
    match names.is_empty() {
        true => Err(format!(
            "{} contains no .conf or .template file; name the files",
            path.display()
        )),
        false => Ok(names.iter().map(|it| path.join(it)).collect()),
    }
}

fn parse_variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once('=')
        .map_or((text, None), |(name, value)| (name, Some(value.to_owned())));
    if name.is_empty()
        || !name
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || it == b'_')
    {
        return Err("write NAME=VALUE, such as PORT=8080".to_owned());
    }
    let value = value.or_else(|| std::env::var(name).ok());
    Ok((
        name.to_owned(),
        value.ok_or("it is not in the environment; write NAME=VALUE")?,
    ))
}

/// Comments may have any encoding. The importer rejects replaced bytes elsewhere.
fn read_text(path: &Path) -> Result<String, String> {
    let (mut bytes, limit) = (Vec::new(), INPUT_BYTES_MAX as u64 + 1);
    let result = match path == Path::new("-") {
        true => io::stdin().lock().take(limit).read_to_end(&mut bytes),
        false => fs::File::open(path).and_then(|it| it.take(limit).read_to_end(&mut bytes)),
    };
    result.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    if bytes.len() > INPUT_BYTES_MAX {
        return Err(format!(
            "{} is larger than {} MiB",
            path.display(),
            INPUT_BYTES_MAX >> 20
        ));
    }
    Ok(decode_text("", &bytes)
        .unwrap_or_else(|_| String::from_utf8_lossy(&bytes))
        .into_owned())
}

struct Disk;

impl FileSystem for Disk {
    fn read(&self, path: &Path) -> Result<Option<String>, String> {
        // Opening a FIFO would wait for a writer.
        if !unless_missing(path, fs::metadata(path))?.is_some_and(|it| it.is_file()) {
            return Ok(None);
        }
        read_text(&Path::new(".").join(path)).map(Some)
    }

    fn list(&self, directory: &Path) -> Result<Vec<String>, String> {
        let names = fs::read_dir(directory).and_then(|entries| {
            entries
                .map(|it| Ok(it?.file_name().to_string_lossy().into_owned()))
                .collect()
        });
        Ok(unless_missing(directory, names)?.unwrap_or_default())
    }
}

fn unless_missing<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, String> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(None)
        }
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}
