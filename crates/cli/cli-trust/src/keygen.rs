//! `skein keygen`: generates a gossip key, 32 random bytes in base64.
//!
//! A key file is readable only by its owner and is never overwritten.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use cli_base::error::CommandError;
use cli_base::output::{Output, escape};
use rand::TryRng;
use rand::rngs::SysRng;

/// The length of a gossip key.
const KEY_BYTES: usize = 32;

/// Generate a gossip key
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein keygen -o gossip.key           # copy it to every node and pass --gossip-key-file")]
pub struct Keygen {
    /// Write the key to a new FILE with mode 0600 instead of standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

impl Keygen {
    /// Generates a key and writes it to the file or to standard output.
    pub fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let line = new_key()?;
        match &self.output {
            None => output.raw(line.as_bytes()),
            Some(file)
                if ["json", "text"]
                    .iter()
                    .any(|format| file == Path::new(format)) =>
            {
                let name = file.display();
                Err(CommandError::usage(format!(
                    "keygen has no output formats: -o takes a file name; for a file named \
                     `{name}`, write ./{name}"
                )))
            }
            Some(file) => write_key(file, &line),
        }
    }
}

/// Generates a key, formatted as a line of a key file.
fn new_key() -> Result<String, CommandError> {
    let mut key = [0; KEY_BYTES];
    SysRng.try_fill_bytes(&mut key).map_err(|error| {
        CommandError::failed(format!(
            "failed to get random bytes from the system: {error}"
        ))
    })?;
    Ok(escape::base64(&key) + "\n")
}

/// Generates a key and writes it to a new file that only its owner can read.
pub fn write_new_key(path: &Path) -> Result<(), CommandError> {
    write_key(path, &new_key()?)
}

fn write_key(path: &Path, line: &str) -> Result<(), CommandError> {
    let write = || {
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        file.write_all(line.as_bytes())?;
        file.sync_all()
    };
    write().map_err(|error: std::io::Error| {
        let remedy = match error.kind() {
            std::io::ErrorKind::AlreadyExists => {
                "; key files are never overwritten, so choose another name"
            }
            _ => "",
        };
        CommandError::failed(format!(
            "failed to write the key to {}: {error}{remedy}",
            path.display()
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use base64::Engine;
    use cli_base::error::ErrorKind;
    use cli_base::output::Format;

    use super::*;

    fn keygen(file: Option<&Path>) -> (Result<(), CommandError>, Vec<u8>) {
        let mut out = Vec::new();
        let mut output = Output::new(Format::Text, &mut out, std::io::sink());
        let result = Keygen {
            output: file.map(Path::to_owned),
        }
        .run(&mut output);
        drop(output);
        (result, out)
    }

    fn decoded(line: &[u8]) -> Vec<u8> {
        base64::engine::general_purpose::STANDARD
            .decode(line.trim_ascii_end())
            .unwrap()
    }

    #[test]
    fn keys_are_32_random_bytes() {
        let (first, second) = (keygen(None).1, keygen(None).1);
        assert_eq!(decoded(&first).len(), KEY_BYTES);
        assert_ne!(first, second);
    }

    #[test]
    fn a_key_file_is_private_and_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gossip.key");
        assert_eq!(keygen(Some(&path)), (Ok(()), Vec::new()));
        let written = std::fs::read(&path).unwrap();
        assert_eq!(decoded(&written).len(), KEY_BYTES);
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );

        let again = keygen(Some(&path)).0.unwrap_err();
        assert_eq!(again.kind, ErrorKind::Failed);
        assert!(again.message.contains("gossip.key"), "{}", again.message);
        assert_eq!(std::fs::read(&path).unwrap(), written);
    }

    #[test]
    fn a_format_in_place_of_a_file_is_a_usage_error() {
        assert_eq!(
            keygen(Some(Path::new("json"))).0.unwrap_err().kind,
            ErrorKind::Usage
        );
    }
}
