//! Finds the files in the host's temporary directories that a command names, or can find through
//! its environment. The guest gets only these.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirEntry};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use linux_guests::initramfs::{Overlay, Program};

use crate::descriptors;

/// Linux's limit of symbolic links in one path.
const LINKS_MAX: usize = 40;
/// The number of entries of a directory that are checked for symbolic links.
const ENTRIES_MAX: usize = 1024;
/// The package manager's directories, which are large and have no links to temporary files.
const PACKAGED: [&str; 5] = ["/nix", "/usr/bin", "/usr/lib", "/usr/sbin", "/usr/share"];
const SCRIPT_EXTENSIONS: [&str; 6] = ["bash", "js", "pl", "py", "rb", "sh"];
const SCRIPT_BYTES_MAX: u64 = 256 << 10;
/// Variables that describe the calling shell.
const OF_THE_SHELL: [&str; 3] = ["_", "OLDPWD", "PWD"];

/// What a command names. The paths have no symbolic links before their last component.
#[derive(Clone, Debug, Default)]
pub(crate) struct NamedPaths {
    /// Temporary files, trees and symbolic links of the host, outside the shares.
    pub(crate) existing: BTreeSet<PathBuf>,
    /// Temporary directories of the host that must exist, without their contents.
    pub(crate) parents: BTreeSet<PathBuf>,
    /// Arguments that lie in a temporary directory outside the shares, but need not exist.
    pub(crate) arguments: BTreeSet<PathBuf>,
    /// The program, if `PATH` leads to it through one of `existing`.
    pub(crate) program: Option<PathBuf>,
    /// Symbolic links at the top of a share or in the current directory, which lead to temporary
    /// files that are not named.
    pub(crate) links: BTreeSet<PathBuf>,
    /// Temporary files that only a script among the arguments names, each with that script.
    pub(crate) in_scripts: BTreeMap<PathBuf, PathBuf>,
    /// Standard input, if it is a temporary file. It needs no name in the guest's root.
    pub(crate) input: Option<PathBuf>,
    /// Sockets and FIFOs in the arguments.
    pub(crate) channels: BTreeSet<PathBuf>,
}

struct Search<'a> {
    here: &'a Path,
    shares: &'a [PathBuf],
    /// Directories that unrelated programs share. Naming one shows nothing.
    common: Vec<PathBuf>,
    found: NamedPaths,
}

impl NamedPaths {
    /// Searches `command`, which runs in `here`. `shares` are the mount points of shares.
    pub(crate) fn find(
        command: &[OsString],
        variables: &[(OsString, OsString)],
        here: &Path,
        shares: &[PathBuf],
    ) -> Self {
        let value = |name: &str| Some(&variables.iter().rfind(|variable| variable.0 == name)?.1);
        let own = Program::DIRECTORIES.into_iter().filter_map(value);
        let own = own.filter(|&dir| Some(dir) != value("HOME"));
        let mut common: Vec<_> = own.flat_map(|dir| here.join(dir).canonicalize()).collect();
        common.extend(Overlay::TEMPORARY_DIRECTORIES.map(PathBuf::from));
        common.push(format!("/run/user/{}", rustix::process::getuid().as_raw()).into());
        let mut search = Search {
            here,
            shares,
            common,
            found: Self::default(),
        };
        if let Some(program) = command.first() {
            if program.as_bytes().contains(&b'/') {
                search.add_installation(program.as_ref());
            } else {
                let dirs = value("PATH").into_iter().flat_map(env::split_paths);
                let path = dirs
                    .map(|dir| here.join(dir).join(program))
                    .find(|path| path.is_file());
                let path = path.and_then(|path| search.add_installation(&path));
                search.found.program = path.filter(|_| !search.found.existing.is_empty());
            }
        }
        for (name, value) in variables {
            if !OF_THE_SHELL.iter().any(|own| name == own) {
                search.add_variable(name.as_bytes(), value.as_bytes());
            }
        }
        for argument in command {
            search.add_argument(argument.as_bytes());
            if argument.as_bytes().iter().any(|byte| b"$~".contains(byte)) {
                search.add_argument(&expand(argument.as_bytes(), &value));
            }
        }
        if let Some(dir) = value("TMPDIR") {
            search.add_own_temporary_directory(dir.as_ref());
        }
        search.add_unnamed_links();
        for word in command
            .iter()
            .flat_map(|argument| words(argument.as_bytes()))
        {
            search.add_paths_in_script(word);
        }
        let input = descriptors::input_file().map(|(path, _)| path);
        search.found.input = input.filter(|path| search.is_withheld(path));
        let mut found = search.found;
        let is_shown = |dir: &PathBuf| dir.ancestors().any(|dir| found.existing.contains(dir));
        found.parents.retain(|dir| !is_shown(dir));
        found
    }
}

impl Search<'_> {
    /// Lets the file server see the guest's use of a `TMPDIR` with files, so that it can warn.
    fn add_own_temporary_directory(&mut self, dir: &Path) {
        if let Ok(dir) = dir.canonicalize()
            && dir.parent().is_some_and(|parent| self.is_withheld(parent))
            && self.is_withheld(&dir)
            && dir
                .read_dir()
                .is_ok_and(|mut entries| entries.next().is_some())
        {
            self.found.parents.insert(dir);
        }
    }

    fn add_unnamed_links(&mut self) {
        let shares = self.shares.iter().map(PathBuf::as_path);
        for dir in BTreeSet::from_iter(shares.chain([self.here])) {
            for entry in entries(dir) {
                if entry.file_type().is_ok_and(|kind| kind.is_symlink())
                    && let Ok(target) = entry.path().canonicalize()
                    && self.is_unnamed(&target)
                {
                    self.found.links.insert(entry.path());
                }
            }
        }
    }

    /// The guest does not get these files, because the script may not be the user's own.
    fn add_paths_in_script(&mut self, script: &Path) {
        let text = read_script(&self.here.join(script)).unwrap_or_default();
        // This leaves out /run, where scripts probe for the host's services.
        let lines = text.split(|&byte| byte == b'\n').filter(|line| {
            memchr::memmem::find(line, b"/tmp/").is_some()
                && !line.trim_ascii_start().starts_with(b"# ")
        });
        for path in lines.flat_map(words) {
            if self.is_unnamed(path) && !self.found.parents.contains(path) && path.exists() {
                self.found.in_scripts.insert(path.into(), script.into());
            }
        }
    }

    /// Adds the entries of a common directory that begin and end as a pattern does. A bare `*`
    /// names nothing.
    fn add_matches(&mut self, word: &Path) -> Option<()> {
        let is_wildcard = |byte: &u8| b"*?[]".contains(byte);
        let has_wildcard = |path: &&Path| path.as_os_str().as_bytes().iter().any(is_wildcard);
        let pattern = word.ancestors().take_while(has_wildcard).last()?;
        let dir = pattern
            .parent()
            .filter(|dir| self.is_withheld(dir) && self.is_common(dir))?;
        let mut parts = pattern.file_name()?.as_bytes().split(is_wildcard);
        let (start, end) = (parts.next()?, parts.next_back()?);
        if start.is_empty() && end.is_empty() {
            return None;
        }
        for entry in dir.read_dir().ok()?.flatten() {
            let name = entry.file_name();
            if name
                .as_bytes()
                .strip_prefix(start)
                .is_some_and(|rest| rest.ends_with(end))
            {
                self.add(&entry.path());
            }
        }
        Some(())
    }

    fn add_variable(&mut self, name: &[u8], value: &[u8]) {
        for word in words(value) {
            self.add(word);
            self.add_matches(word);
        }
        if !name.ends_with(b"PATH") {
            return;
        }
        for dir in env::split_paths(OsStr::from_bytes(value)) {
            let dir = self.add_installation(&dir);
            let dir = dir.filter(|dir| !PACKAGED.iter().any(|tree| dir.starts_with(tree)));
            let dir = dir.filter(|dir| !self.common.contains(dir));
            for entry in dir.iter().flat_map(|dir| entries(dir)) {
                if entry.file_type().is_ok_and(|kind| kind.is_symlink()) {
                    self.add_installation(&entry.path());
                }
            }
        }
    }

    fn add_argument(&mut self, argument: &[u8]) {
        for word in words(argument) {
            self.add_matches(word);
            if let Some(path) = self.add(word).filter(|path| is_channel(path)) {
                self.found.channels.insert(path);
            } else if self.is_withheld(word) && !argument.contains(&b' ') {
                self.found.arguments.insert(word.to_owned());
            }
        }
        for start in memchr::memmem::find_iter(argument, b"PATH=") {
            let mut rest = argument[start + "PATH=".len()..].split(|byte| b" \t\n;".contains(byte));
            let mut value = rest.next().unwrap_or_default().to_vec();
            value.retain(|byte| !b"\"'".contains(byte));
            self.add_variable(b"PATH", &value);
        }
    }

    /// Adds a program or a search directory with the tree around it, since programs find their
    /// libraries and data by relative paths.
    fn add_installation(&mut self, path: &Path) -> Option<PathBuf> {
        let path = self.here.join(path);
        let path = path.exists().then(|| self.add(&path))??;
        if self.is_withheld(&path) {
            let tree = path
                .ancestors()
                .take_while(|dir| !self.is_common(dir))
                .last();
            self.found.existing.extend(tree.map(Path::to_owned));
        }
        Some(path)
    }

    /// Adds `path` and the links that lead to it. Returns its canonical form, if it exists.
    fn add(&mut self, path: &Path) -> Option<PathBuf> {
        let mut reached = self.here.to_owned();
        let exists = self.follow(path, &mut reached, &mut 0).is_some();
        if self.is_withheld(&reached) && !self.is_common(&reached) && !is_channel(&reached) {
            match exists {
                true => self.found.existing.insert(reached.clone()),
                false => self.found.parents.insert(reached.clone()),
            };
        }
        exists.then_some(reached)
    }

    /// Advances `reached` along `path`, as far as that exists.
    fn follow(&mut self, path: &Path, reached: &mut PathBuf, links: &mut usize) -> Option<()> {
        for component in path.components() {
            let next = reached.join(component);
            match component {
                Component::CurDir => {}
                Component::ParentDir => {
                    if self.is_withheld(reached) && !self.is_common(reached) {
                        self.found.parents.insert(reached.clone());
                    }
                    reached.pop();
                }
                // Links such as /dev/stdout lead to this process's files, not the command's.
                _ if next == Path::new("/proc") => return None,
                Component::Normal(_) if next.symlink_metadata().ok()?.is_symlink() => {
                    *links += 1;
                    let target = next.read_link().ok().filter(|_| *links <= LINKS_MAX)?;
                    if self.is_withheld(&next) {
                        self.found.existing.insert(next);
                    }
                    self.follow(&target, reached, links)?;
                }
                _ => *reached = next,
            }
        }
        Some(())
    }

    fn is_unnamed(&self, path: &Path) -> bool {
        self.is_withheld(path)
            && !self.is_common(path)
            && !path
                .ancestors()
                .any(|dir| self.found.existing.contains(dir))
    }

    fn is_common(&self, path: &Path) -> bool {
        self.common.iter().any(|dir| dir.starts_with(path))
    }

    fn is_withheld(&self, path: &Path) -> bool {
        Overlay::TEMPORARY_DIRECTORIES
            .iter()
            .any(|dir| path.starts_with(dir))
            && !self.shares.iter().any(|dir| path.starts_with(dir))
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = DirEntry> {
    dir.read_dir()
        .into_iter()
        .flatten()
        .take(ENTRIES_MAX)
        .flatten()
}

fn read_script(path: &Path) -> Option<Vec<u8>> {
    let metadata = path.metadata().ok()?;
    let has_extension = path
        .extension()
        .is_some_and(|own| SCRIPT_EXTENSIONS.iter().any(|known| own == *known));
    let is_candidate = metadata.is_file()
        && (1..=SCRIPT_BYTES_MAX).contains(&metadata.len())
        && (has_extension || metadata.mode() & 0o111 != 0);
    let text = is_candidate.then(|| fs::read(path))?.ok()?;
    (has_extension || text.starts_with(b"#!")).then_some(text)
}

fn is_channel(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|file| file.file_type().is_socket() || file.file_type().is_fifo())
}

/// The parts of `text` that may be paths. It is split in several steps, because a separator can
/// also be part of a name.
fn words(text: &[u8]) -> BTreeSet<&Path> {
    let mut parts = BTreeSet::from([text]);
    for separators in [&b"\"'"[..], b"=", b":", b" \t\n;&|<>()`", b",@"] {
        let split = parts
            .iter()
            .flat_map(|part| part.split(|byte| separators.contains(byte)));
        parts.extend(split.collect::<Vec<_>>());
    }
    let mut paths = BTreeSet::new();
    for mut part in parts {
        if let [b'-', _, b'/', ..] = part {
            part = &part[2..];
        }
        // Skip the host name of a URL.
        if part.is_empty() || part.starts_with(b"//") && !part.starts_with(b"///") {
            continue;
        }
        let path = Path::new(OsStr::from_bytes(part));
        // A pattern names the directory in which it is matched.
        let is_literal = |dir: &&Path| {
            !dir.as_os_str()
                .as_bytes()
                .iter()
                .any(|byte| b"*?[{$".contains(byte))
        };
        paths.insert(path);
        paths.extend(
            path.ancestors()
                .find(is_literal)
                .filter(|_| !part.contains(&b' ')),
        );
    }
    paths
}

/// Replaces `$NAME`, `${NAME}` and `~/` as a shell would, and removes double quotes.
fn expand<'a>(mut text: &[u8], value: &impl Fn(&str) -> Option<&'a OsString>) -> Vec<u8> {
    let mut expanded = Vec::new();
    while let Some(&byte) = text.split_off_first() {
        let (name, rest) = match byte {
            b'"' => continue,
            b'~' if text.starts_with(b"/") => (&b"HOME"[..], text),
            b'$' => {
                let text = text.strip_prefix(b"{").unwrap_or(text);
                let name = text
                    .iter()
                    .take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_');
                let (name, rest) = text.split_at(name.count());
                (name, rest.strip_prefix(b"}").unwrap_or(rest))
            }
            _ => (&[][..], text),
        };
        match str::from_utf8(name)
            .ok()
            .filter(|name| !name.is_empty())
            .and_then(value)
        {
            Some(value) => {
                expanded.extend(value.as_bytes());
                text = rest;
            }
            None => expanded.push(byte),
        }
    }
    expanded
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn paths_in_scripts_are_noted_but_not_shown() {
        let (project, other) = (
            tempfile::tempdir().unwrap(),
            tempfile::tempdir_in("/tmp").unwrap(),
        );
        let (here, other) = ([project.path().to_owned()], other.path().to_str().unwrap());
        for (name, text, argument, is_noted) in [
            ("a.sh", "PATH=@:$PATH gzip", "", true),
            ("a.py", "listdir('@')\r\n", "", true),
            ("a.sh", "ls @", other, false),
            ("a.sh", "ls /tmp/ @-absent\n # @", "", false),
            ("a.log", "@", "", false),
        ] {
            fs::write(here[0].join(name), text.replace('@', other)).unwrap();
            let command = ["sh", name, argument].map(OsString::from);
            let found = NamedPaths::find(&command, &[], &here[0], &here);
            let expected = is_noted.then(|| (other.into(), name.into()));
            assert_eq!(found.in_scripts, BTreeMap::from_iter(expected), "{text}");
            assert_eq!(found.existing.is_empty(), argument.is_empty(), "{text}");
        }
    }

    #[test]
    fn only_named_temporary_files_are_found() {
        let top = tempfile::tempdir_in("/tmp").unwrap();
        let top = top.path();
        for dir in ["project/bin", "x/bin", "x/data", "a b", "private"] {
            fs::create_dir_all(top.join(dir)).unwrap();
        }
        for (link, target) in [
            ("link", "x/data"),
            ("loop", "loop"),
            ("project/bin/tool", "../../x/bin"),
        ] {
            symlink(target, top.join(link)).unwrap();
        }
        let here = [top.join("project")];
        for (variable, argument, expected) in [
            ("TMP=/tmp", "ls /tmp # #/* /run /dev/stdout", ""),
            ("OLDPWD=#/x", "http:/#/x", ""),
            ("PATH=/bin:#/x/bin", "", "x,x/bin"),
            ("PATH=bin", "", "x,x/bin"),
            ("A=", "PYTHONPATH='#/x/data' python3", "x,x/data"),
            ("CFLAGS=-O -I#/x/data", "", "x/data"),
            ("A=file://#/x/data", "--in=#/a b", "a b,x/data"),
            ("A=", "cat '#/a b'; cat<../link", "a b,link,x/data"),
            ("A=", "cat #/x/data/*.c", "x/data"),
            ("A=", "cat \"${TMPDIR}\"/x/data", "x/data"),
            ("A=", "ls #/pri* #/[a-z]ink/*", "link,private,x/data"),
            ("A=#/x/new/report", "#/loop", "loop"),
        ] {
            let text = |text: &str| OsString::from(text.replace('#', top.to_str().unwrap()));
            let variables = [("TMPDIR", "#"), variable.split_once('=').unwrap()];
            let variables = variables.map(|(name, value)| (name.into(), text(value)));
            let found = NamedPaths::find(&["sh", argument].map(text), &variables, &here[0], &here);
            let found: Vec<_> = (found.existing.iter())
                .map(|path| path.strip_prefix(top).unwrap().to_str().unwrap())
                .collect();
            assert_eq!(found.join(","), expected, "{variable} {argument}");
        }
    }
}
