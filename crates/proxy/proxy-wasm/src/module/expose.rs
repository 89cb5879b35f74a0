//! Rewrites a module so that the host can save and restore an instance.
//!
//! The host can only reach what is exported, so every global gets an export. The start section
//! becomes an export too, because it must not run again when an instance is restored.

use crate::abi::START_SECTION_EXPORT;
use crate::error::LoadError;

/// Starts the name of each added export of a global.
pub(crate) const GLOBAL_EXPORT_PREFIX: &str = "skein:global:";
const GLOBALS_MAX: u32 = 50_000;

/// The magic number and the version of a core module.
const HEADER: &[u8] = b"\0asm\x01\0\0\0";
const GLOBAL_SECTION: u8 = 6;
const EXPORT_SECTION: u8 = 7;
const START_SECTION: u8 = 8;
const FUNCTION_EXPORT: u8 = 0;
const GLOBAL_EXPORT: u8 = 3;

struct Section<'a> {
    id: u8,
    content: &'a [u8],
}

/// The rewritten module, which has yet to be validated.
pub(crate) fn expose_state(module: &[u8]) -> Result<Vec<u8>, LoadError> {
    let Some(rest) = module.strip_prefix(HEADER) else {
        return Err(LoadError::with_remedy(
            "the file is not a WebAssembly module",
            "use the .wasm file that a proxy-wasm SDK builds",
        ));
    };
    let damaged = || {
        LoadError::with_remedy(
            "the module is truncated or damaged",
            "build or copy it again",
        )
    };
    let sections = sections(rest).ok_or_else(damaged)?;
    let first_number = |id| {
        let section = sections.iter().find(|section| section.id == id);
        let number = section.map(|section| read_number(section.content).ok_or_else(damaged));
        number
            .transpose()
            .map(|read| read.map(|(number, _)| number))
    };
    // Modules that import globals are rejected later, so the indices start at 0.
    let globals = first_number(GLOBAL_SECTION)?.unwrap_or(0);
    if globals > GLOBALS_MAX {
        return Err(LoadError::with_remedy(
            format_args!("the module has more than {GLOBALS_MAX} globals"),
            "use fewer",
        ));
    }
    let start = first_number(START_SECTION)?;

    let mut out = HEADER.to_vec();
    for section in sections.iter().filter(|it| it.id != START_SECTION) {
        out.push(section.id);
        if section.id == EXPORT_SECTION {
            let exports = add_exports(section.content, globals, start).ok_or_else(damaged)?;
            write_bytes(&mut out, &exports);
        } else {
            write_bytes(&mut out, section.content);
        }
    }
    Ok(out)
}

/// Leaves out custom sections, which have no effect.
fn sections(mut bytes: &[u8]) -> Option<Vec<Section<'_>>> {
    let mut sections: Vec<Section<'_>> = Vec::new();
    while let Some((&id, rest)) = bytes.split_first() {
        let (length, rest) = read_number(rest)?;
        let (content, rest) = rest.split_at_checked(length as usize)?;
        if sections.iter().any(|section| section.id == id) {
            return None;
        }
        if id != 0 {
            sections.push(Section { id, content });
        }
        bytes = rest;
    }
    Some(sections)
}

fn add_exports(section: &[u8], globals: u32, start: Option<u32>) -> Option<Vec<u8>> {
    let (count, exports) = read_number(section)?;
    let mut out = Vec::new();
    write_number(
        &mut out,
        count.checked_add(globals + u32::from(start.is_some()))?,
    );
    out.extend_from_slice(exports);
    let mut export = |name: &str, kind, index| {
        write_bytes(&mut out, name.as_bytes());
        out.push(kind);
        write_number(&mut out, index);
    };
    for index in 0..globals {
        export(
            &format!("{GLOBAL_EXPORT_PREFIX}{index}"),
            GLOBAL_EXPORT,
            index,
        );
    }
    if let Some(function) = start {
        export(START_SECTION_EXPORT, FUNCTION_EXPORT, function);
    }
    Some(out)
}

/// Reads an unsigned LEB128 number, and returns what follows it.
fn read_number(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let last = bytes.iter().take(5).position(|byte| byte & 0x80 == 0)?;
    let (groups, rest) = bytes.split_at(last + 1);
    let number = (groups.iter().rev()).fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f));
    Some((number.try_into().ok()?, rest))
}

fn write_number(out: &mut Vec<u8>, mut number: u32) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn write_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    write_number(out, bytes.len() as u32);
    out.extend_from_slice(bytes);
}
