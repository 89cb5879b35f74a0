//! Selects the linker options that work on this machine: a smaller release binary, and a debug binary
//! that starts sooner.

use std::env;
use std::path::PathBuf;
use std::process::Command;

/// Folding identical functions needs lld or gold. Packed relocations need glibc 2.36.
const FOR_SIZE: &[&str] = &["-Wl,--icf=all", "-Wl,-z,pack-relative-relocs"];
/// Relocating the unoptimised binary is half the cost of a command, and the tests run thousands.
const FOR_TESTS: &[&str] = &["-no-pie"];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // The `dist` profile has another level: it is not optimised for size.
    let options = match env::var("OPT_LEVEL").as_deref() {
        Ok("z") => FOR_SIZE,
        Ok("0") => FOR_TESTS,
        _ => return,
    };
    if env::var("HOST") != env::var("TARGET") {
        return;
    }
    for option in options {
        if links_and_runs(option) == Some(true) {
            println!("cargo::rustc-link-arg-bins={option}");
        }
    }
}

/// Tries `option` on an empty program, with the linker and the flags of this build.
fn links_and_runs(option: &str) -> Option<bool> {
    let program = PathBuf::from(env::var_os("OUT_DIR")?).join("probe");
    let source = program.with_extension("rs");
    std::fs::write(&source, "fn main() {}").ok()?;
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let mut rustc = Command::new(env::var_os("RUSTC")?);
    rustc.arg(&source).arg("-o").arg(&program);
    rustc.args(flags.split('\x1f').filter(|flag| !flag.is_empty()));
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.arg(format!("-Clink-args=-Wl,--fatal-warnings {option}"));
    Some(rustc.status().ok()?.success() && Command::new(program).status().ok()?.success())
}
