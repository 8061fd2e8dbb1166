//! The caller's environment and arguments as a shell script, byte for byte.

use std::collections::BTreeMap;
use std::env;
use std::ffi::{OsStr, OsString};
use std::fmt::Write;

use anyhow::{Result, bail};
use linux_guests::initramfs::{Program, quoted};

use super::Config;

/// The environment under `--isolate`.
const ISOLATED: [(&str, &str); 3] = [
    ("HOME", "/tmp"),
    ("LANG", "C.UTF-8"),
    (
        "PATH",
        "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    ),
];

impl Config {
    /// The variables of `--env`.
    pub(crate) fn env_option_variables(&self) -> Result<BTreeMap<String, String>> {
        let variables = self.program.env.iter().map(|variable| {
            let (name, value) = match variable.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (&variable[..], env::var(variable).ok()),
            };
            if name.is_empty() || name.starts_with('-') {
                bail!("--env {variable:?} names no variable: write --env NAME=VALUE");
            }
            let Some(value) = value else {
                bail!("--env {name}: it is not set here; set it, or write --env {name}=VALUE");
            };
            Ok((name.to_owned(), value))
        });
        variables.collect()
    }

    /// Returns the environment variables for a host program. If a name appears twice, the later
    /// value wins.
    pub(super) fn program_environment(
        &self,
    ) -> Result<impl Iterator<Item = (OsString, OsString)> + use<>> {
        let inherited: Vec<_> = match self.program.isolate {
            true => ISOLATED
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            false => env::vars_os().collect(),
        };
        let named = self.env_option_variables()?.into_iter();
        Ok(inherited
            .into_iter()
            .chain(named.map(|(name, value)| (name.into(), value.into()))))
    }
}

/// Returns a script that executes `command` with the environment `variables`.
pub(super) fn exec_with(
    variables: impl Iterator<Item = (OsString, OsString)>,
    command: &[OsString],
) -> String {
    let mut script = format!("unset {}\n", Program::SET_BY_GUEST);
    let (mut exports, mut by_env) = (String::new(), String::new());
    for (name, value) in variables {
        let value = quote_shell_word(&value);
        let _ = match name.to_str().filter(|name| is_shell_name(name)) {
            Some("_" | "PWD") => continue,
            Some(name) if Program::DIRECTORIES.contains(&name) => writeln!(
                script,
                "mkdir -p -m 700 {value} 2> /dev/null && [ -w {value} ] && export {name}={value}"
            ),
            Some(name) => writeln!(exports, "export {name}={value}"),
            None => write!(by_env, " {}={value}", quote_shell_word(&name)),
        };
    }
    if !by_env.is_empty() {
        by_env.insert_str(0, " /usr/bin/env --");
        // `env` would parse a program name that contains `=` as a variable assignment.
        if command[0].as_encoded_bytes().contains(&b'=') {
            by_env += " nice -n 0";
        }
    }
    format!("{script}{exports}exec{by_env}{}", quote_arguments(command))
}

/// Quotes each argument, with a space before it.
pub(super) fn quote_arguments(command: &[OsString]) -> String {
    command
        .iter()
        .flat_map(|text| [" ".to_owned(), quote_shell_word(text)])
        .collect()
}

pub(super) fn is_shell_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Quotes arbitrary bytes as a single shell word that is valid UTF-8.
fn quote_shell_word(text: &OsStr) -> String {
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
