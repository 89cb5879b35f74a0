//! Lists the scripts, style sheets and images below `assets/`, which `src/assets.rs` embeds.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=assets");
    let mut files = Vec::new();
    list(Path::new("assets"), &mut files)?;
    // The order of a directory's entries must not change the binary.
    files.sort();
    let entries = Vec::from_iter(files.iter().map(|path| {
        let content = format!("concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {path:?})");
        format!("({path:?}, include_str!({content}))")
    }));
    let output = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets it"));
    fs::write(
        output.join("files.rs"),
        format!("&[{}]", entries.join(",\n")),
    )
}

fn list(directory: &Path, files: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let extension = path.extension().and_then(|it| it.to_str());
        if path.is_dir() {
            list(&path, files)?;
        } else if path.is_file() && matches!(extension, Some("js" | "css" | "svg")) {
            files.push(path.display().to_string());
        }
    }
    Ok(())
}
