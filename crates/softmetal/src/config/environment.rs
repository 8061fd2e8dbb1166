//! The caller's environment and arguments as a shell script, byte for byte.

use std::ffi::{OsStr, OsString};
use std::fmt::Write;

use linux_guests::initramfs::quoted;

/// Variables that the guest's init and shells set.
const SET_BY_GUEST: &str = "HOME LANG LOGNAME OLDPWD SHELL SHLVL TERM USER";
/// Variables that name a directory for temporary files, which the guest may lack.
const DIRECTORIES: [&str; 2] = ["TMPDIR", "XDG_RUNTIME_DIR"];

/// Returns a script that executes `command` with the environment `variables`.
pub(super) fn exec_with(
    variables: impl Iterator<Item = (OsString, OsString)>,
    command: &[OsString],
) -> String {
    let mut script = format!("unset {SET_BY_GUEST}\n");
    let (mut exports, mut by_env) = (String::new(), String::new());
    for (name, value) in variables {
        let value = word(&value);
        let _ = match name.to_str().filter(|name| is_shell_name(name)) {
            Some("_" | "PWD") => continue,
            Some(name) if DIRECTORIES.contains(&name) => writeln!(
                script,
                "mkdir -p -m 700 {value} 2> /dev/null && [ -w {value} ] && export {name}={value}"
            ),
            Some(name) => writeln!(exports, "export {name}={value}"),
            None => write!(by_env, " {}={value}", word(&name)),
        };
    }
    if !by_env.is_empty() {
        by_env.insert_str(0, " /usr/bin/env --");
        // `env` would take such a program for a variable.
        if command[0].as_encoded_bytes().contains(&b'=') {
            by_env += " nice -n 0";
        }
    }
    format!("{script}{exports}exec{by_env}{}", words(command))
}

/// Quotes each argument, with a space before it.
pub(super) fn words(command: &[OsString]) -> String {
    command
        .iter()
        .flat_map(|text| [" ".to_owned(), word(text)])
        .collect()
}

pub(super) fn is_shell_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Quotes any bytes as one word of a script in UTF-8.
fn word(text: &OsStr) -> String {
    if let Some(text) = text.to_str() {
        return quoted(text);
    }
    let mut word = String::new();
    for chunk in text.as_encoded_bytes().utf8_chunks() {
        word += &quoted(chunk.valid());
        for byte in chunk.invalid() {
            let _ = write!(word, "\"$(printf '\\{byte:o}')\"");
        }
    }
    word
}
