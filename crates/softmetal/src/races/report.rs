//! `--report`: writes a directory for each race.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result};
use linux_guests::initramfs::quoted;
use race_finder::{Environment, Landmark, PatchProblem, Report};

use super::pairs::Pair;
use crate::config::Config;

pub(super) struct Reporter {
    dir: PathBuf,
    /// The options as the user gave them.
    given: Config,
    own_modules: Vec<String>,
}

impl Reporter {
    /// Creates the report directory up front, so that an invalid path fails before the search.
    /// Returns `None` without `--report`.
    pub(super) fn new(given: Config, own_modules: &[PathBuf]) -> Result<Option<Self>> {
        let Some(dir) = given.search.report.clone() else {
            return Ok(None);
        };
        fs::create_dir_all(&dir)
            .with_context(|| format!("--report: cannot create {}", dir.display()))?;
        let own_modules = own_modules.iter().filter_map(|path| {
            let (name, _) = path.file_name()?.to_str()?.rsplit_once(".ko")?;
            Some(name.to_owned())
        });
        Ok(Some(Self {
            dir,
            given,
            own_modules: own_modules.collect(),
        }))
    }

    /// Writes the report files for a race. Returns message lines for the user, each preceded by a
    /// line feed.
    pub(super) fn write(
        &self,
        report: &Report,
        finding: &str,
        version: Option<&str>,
        pair: Option<Pair<'_>>,
    ) -> Result<String> {
        let dir = self.new_dir()?;
        let write = |name: &str, text: &str| {
            let path = dir.join(name);
            fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
        };
        let programs = self.mentioned_files(pair);
        let sources = collect_program_sources(&programs);
        let names = sources.iter().map(|(name, _)| Path::new(name));
        fs::create_dir(dir.join("program"))?;
        for name in programs.iter().map(PathBuf::as_path).chain(names) {
            let copy = dir.join("program").join(name);
            fs::create_dir_all(copy.parent().unwrap_or(&dir))?;
            fs::copy(name, &copy).with_context(|| format!("cannot write {}", copy.display()))?;
        }
        let commands = self.commands(pair);
        write("run.sh", &format!("{SCRIPT_HEADER}{commands}"))?;
        fs::set_permissions(dir.join("run.sh"), Permissions::from_mode(0o755))?;
        crate::format_version::write(&dir)?;
        write(POSITIONS, &Landmark::write_all(report.landmarks()))?;
        if let Some(patch) = report.patch() {
            write("delay.patch", patch)?;
        }
        let setting = Environment {
            version,
            own_modules: &self.own_modules,
            options: self.given.payload.append.as_deref().unwrap_or(""),
            finding,
            commands: &commands,
            sources: &sources,
        };
        write("report.txt", &report.text(&setting))?;

        let mut text = format!("\n  report: {}", dir.display());
        if report.patch().is_none() {
            text += ", without a delay patch";
        }
        for missing in report.missing() {
            let _ = write!(text, "\n    {missing}: {}", patch_problem_advice(missing));
        }
        if programs.is_empty() {
            text += "\n    the command names no file in this directory, so no program was copied";
        }
        Ok(text)
    }

    /// Creates a subdirectory with the first unused name, so that earlier reports are kept.
    fn new_dir(&self) -> Result<PathBuf> {
        let mut number = 1_u64;
        loop {
            let dir = self.dir.join(format!("race-{number}"));
            match fs::create_dir(&dir) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
                made => {
                    made.with_context(|| format!("cannot create {}", dir.display()))?;
                    return Ok(dir);
                }
            }
        }
    }

    /// Returns the files in the current directory that the guest commands mention. Other files are
    /// left out of the report, because they may be private.
    fn mentioned_files(&self, pair: Option<Pair<'_>>) -> BTreeSet<PathBuf> {
        let program = &self.given.program;
        let commands = program.run.iter();
        let words = commands.flat_map(|text| text.split(|sign| " \t\n;&|<>()'\"`=".contains(sign)));
        let words = words.chain(pair.iter().flat_map(Pair::programs));
        let words = words
            .map(Path::new)
            .chain(program.command.iter().map(Path::new));
        words.filter_map(local_file).collect()
    }

    /// Shell commands that reproduce the guest's workload on another machine.
    fn commands(&self, pair: Option<Pair<'_>>) -> String {
        let mut script = String::new();
        let mut loaded = BTreeSet::new();
        for module in self.given.payload.load.iter().chain(&self.own_modules) {
            if loaded.insert(module.replace('-', "_")) {
                let _ = writeln!(script, "modprobe {}", quoted(module));
            }
        }
        let program = &self.given.program;
        let repeat = "while [ \"$(date +%s)\" -lt $end ]; do";
        script += "end=$(($(date +%s) + ${1:-10}))\n";
        if let Some(pair) = pair {
            script.extend(program.run.iter().map(|commands| format!("{commands}\n")));
            for name in pair.programs() {
                let _ = writeln!(script, "{repeat} {}; done &", quoted(&format!("./{name}")));
            }
            return script + "wait\n";
        }
        let words = program.command.iter();
        let words = words.map(|word| quoted(&Path::new(word).to_string_lossy()));
        let command = match &program.run {
            Some(commands) => format!("sh -c {}", quoted(commands)),
            None => words.collect::<Vec<_>>().join(" "),
        };
        format!("{script}{repeat}\n\t{command} || exit\ndone\n")
    }
}

/// The path without `./`, if it names a file in or below the current directory.
fn local_file(path: &Path) -> Option<PathBuf> {
    let parts = path.components().filter(|part| *part != Component::CurDir);
    let is_below = |part| matches!(part, Component::Normal(_));
    (parts.clone().all(is_below) && path.is_file()).then(|| parts.collect())
}

/// Collects the names and contents of the programs' sources: scripts, the source files next to
/// compiled programs, and the headers that those files include.
fn collect_program_sources(programs: &BTreeSet<PathBuf>) -> Vec<(String, String)> {
    let endings = ["c", "cc", "cpp", "rs", "go"];
    let beside = programs.iter();
    let beside = beside.flat_map(|program| endings.map(|end| program.with_extension(end)));
    let is_script = |path: &&PathBuf| fs::read(path).is_ok_and(|bytes| bytes.starts_with(b"#!"));
    let mut left: Vec<_> = beside
        .chain(programs.iter().filter(is_script).cloned())
        .collect();
    let mut sources: Vec<(String, String)> = Vec::new();
    while let Some(path) = left.pop() {
        let name = local_file(&path).and_then(|path| path.into_os_string().into_string().ok());
        let name = name.filter(|name| sources.iter().all(|(known, _)| known != name));
        if let Some(name) = name
            && let Ok(text) = fs::read_to_string(&path)
        {
            let includes = text
                .lines()
                .filter_map(|line| line.split_once("#include \""));
            let headers = includes.filter_map(|(_, rest)| rest.split('"').next());
            left.extend(headers.map(|header| path.with_file_name(header)));
            sources.push((name, text));
        }
    }
    sources
}

fn patch_problem_advice(missing: &PatchProblem) -> &'static str {
    match missing {
        PatchProblem::DebugInformation(Some(_)) => {
            "install binutils, and put a module with debug information into this directory. Debian's are in linux-image-VERSION-dbg, below usr/lib/debug, and their source is in linux-source"
        }
        PatchProblem::DebugInformation(None) => {
            "install binutils, and give -k a kernel with its vmlinux beside it. Debian's vmlinux is in linux-image-VERSION-dbg, and its source in linux-source"
        }
        PatchProblem::Source(_) => {
            "name its tree with --source. Debian's package linux-source has an archive of it"
        }
        _ => "use the source that was compiled, or add a delay there by hand",
    }
}

/// The file that `--check` reads.
pub(super) const POSITIONS: &str = "positions";
const SCRIPT_HEADER: &str = "\
#!/bin/sh
# Runs for 10 seconds, or as many as given. It may crash the machine.
cd \"$(dirname \"$0\")/program\" || exit
";
