//! Finds the directories that a test or build expects to write: its project's, and those of its
//! build tool.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use super::exports::GUEST_DIRECTORIES;

const REPOSITORIES: [&str; 3] = [".git", ".hg", ".jj"];
const MANIFESTS: [&str; 6] = [
    "Cargo.toml",
    "go.mod",
    "package.json",
    "pyproject.toml",
    "pytest.ini",
    "setup.py",
];
const OUTPUT_VARIABLES: [&str; 3] = ["CARGO_TARGET_DIR", "CARGO_BUILD_TARGET_DIR", "GOCOVERDIR"];
/// The options that `go test` uses to pass directories to a test binary.
const GO_OPTIONS: [&str; 3] = [
    "-test.outputdir=",
    "-test.gocoverdir=",
    "-test.fuzzcachedir=",
];
/// The `go test` options that name an output file. With a profiling option or `-o`, the test binary
/// is not in Go's work directory.
const GO_FILE_OPTIONS: [&str; 7] = [
    "-test.blockprofile=",
    "-test.coverprofile=",
    "-test.cpuprofile=",
    "-test.memprofile=",
    "-test.mutexprofile=",
    "-test.testlogfile=",
    "-test.trace=",
];

/// Returns canonical paths, with the project's root first.
pub(super) fn writable_dirs(
    here: &Path,
    home: Option<&Path>,
    command: &[OsString],
) -> Vec<PathBuf> {
    let owner = |path: &Path| path.metadata().map(|metadata| metadata.uid()).ok();
    // Never share the home directory implicitly, even if it is a git repository (for dotfiles).
    let is_private = |dir: &Path| {
        let mut general = GUEST_DIRECTORIES.iter().map(Path::new).chain(home);
        !general.any(|path| path.starts_with(dir)) && dir.to_str().is_some()
    };
    let ancestors = here
        .ancestors()
        .take_while(|dir| is_private(dir) && owner(dir) == owner(here));
    let root = find_project_root(&ancestors.collect::<Vec<_>>()).unwrap_or(here);

    let program = here.join(&command[0]);
    let build = program
        .ancestors()
        .filter(|dir| program.is_file() && is_build_dir(dir));
    let variables = OUTPUT_VARIABLES.into_iter().filter_map(env::var_os);
    let values = |options: &'static [&str]| {
        let words = command.iter().filter_map(|word| word.to_str());
        words
            .filter_map(move |word| options.iter().find_map(|option| word.strip_prefix(option)))
            .map(Path::new)
    };
    // Skip relative file names. They are resolved against `-test.outputdir`, which is already
    // included.
    let files = values(&GO_FILE_OPTIONS).filter(|file| file.is_absolute());
    let options = values(&GO_OPTIONS).chain(files.filter_map(Path::parent));
    let mut others: Vec<_> = build
        .map(Path::to_owned)
        .chain(git_dir(root))
        .chain(variables.map(PathBuf::from))
        .chain(options.map(PathBuf::from))
        .filter_map(|dir| here.join(dir).canonicalize().ok())
        .filter(|dir| dir.is_dir() && is_private(dir))
        .collect();
    others.sort();
    others.insert(0, root.to_owned());
    others
}

/// Returns the project root. Finds the nearest repository, workspace and package directory among
/// `ancestors`, and picks the outermost of them.
fn find_project_root<'a>(ancestors: &[&'a Path]) -> Option<&'a Path> {
    let with_any = |names: &[&str]| {
        ancestors
            .iter()
            .position(|dir| names.iter().any(|name| dir.join(name).exists()))
    };
    let workspace = ancestors.iter().position(|dir| {
        dir.join("go.work").exists() || read(&dir.join("Cargo.toml")).contains("[workspace")
    });
    Some(
        ancestors[with_any(&REPOSITORIES)
            .max(with_any(&MANIFESTS))
            .max(workspace)?],
    )
}

/// Whether this is cargo's target directory, or the work directory of `go test`.
fn is_build_dir(dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    name.strip_prefix("go-build")
        .is_some_and(|rest| rest.parse::<u64>().is_ok())
        || dir.join(".rustc_info.json").exists()
        || read(&dir.join("CACHEDIR.TAG")).contains("created by cargo")
}

/// Finds the git directory of a linked worktree or submodule, which lies outside its working tree.
/// The guest can modify `.git`, so the directory is accepted only if it links back to the working
/// tree.
fn git_dir(root: &Path) -> Option<PathBuf> {
    let file = root.join(".git");
    let own = root.join(read(&file).strip_prefix("gitdir:")?.trim());
    let own = own.canonicalize().ok()?;
    let resolve = |link: &str| own.join(link.trim()).canonicalize().ok();
    let common = resolve(&read(&own.join("commondir")))?;
    let links_back = if common == own {
        let config = read(&own.join("config"));
        let mut lines = config.lines().map(str::trim);
        resolve(lines.find_map(|line| line.strip_prefix("worktree ="))?)? == root
    } else {
        own.parent()? == common.join("worktrees") && resolve(&read(&own.join("gitdir")))? == file
    };
    (links_back && common.join("objects").is_dir()).then_some(common)
}

/// Reads a small regular file. The result is empty for any other kind of file.
fn read(path: &Path) -> String {
    let is_small = path
        .metadata()
        .is_ok_and(|file| file.is_file() && file.len() < 1 << 20);
    is_small
        .then(|| fs::read_to_string(path).ok())
        .flatten()
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_directory_of_go_profile() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [here, out] = dirs
            .each_ref()
            .map(|dir| dir.path().canonicalize().unwrap());
        let command = [
            "test".into(),
            format!("-test.cpuprofile={}/cpu", out.display()).into(),
        ];
        assert!(writable_dirs(&here, None, &command).contains(&out));
        assert!(!writable_dirs(&here, Some(&out), &command).contains(&out));
    }

    #[test]
    fn finds_project_and_build_directories() {
        for (files, expected) in [
            (&[".git/HEAD", "Cargo.toml=[workspace]"][..], &["a/b/c"][..]),
            (&["a/b/go.mod", "a/go.mod"], &["a/b"]),
            (&["a/b/go.mod", "a/.git/HEAD"], &["a"]),
            (&["a/b/.git/HEAD", "a/.git/HEAD"], &["a/b"]),
            (&["a/b/.git/HEAD", "a/Cargo.toml=[workspace]"], &["a"]),
            (&["out/.rustc_info.json"], &["a/b/c", "out"]),
            (
                &[
                    "a/.git=gitdir: ../g/worktrees/w\r\n",
                    "g/worktrees/w/commondir=../..\n",
                    "g/worktrees/w/gitdir=../../../a/.git\n",
                    "g/HEAD",
                    "g/objects/x",
                ],
                &["a", "g"],
            ),
            (&["a/.git=gitdir: ../g", "g/HEAD", "g/objects/x"], &["a"]),
            (
                &[
                    "a/.git=gitdir: ../g",
                    "g/config=[core]\n\tworktree = ../a\n",
                    "g/objects/x",
                ],
                &["a", "g"],
            ),
            (
                &[
                    "a/.git=gitdir: w",
                    "a/w/commondir=../../g",
                    "a/w/gitdir=../.git",
                    "g/HEAD",
                    "g/objects/x",
                ],
                &["a"],
            ),
        ] {
            let home = tempfile::tempdir().unwrap();
            let home = home.path().canonicalize().unwrap();
            for file in files.iter().chain(&["a/b/c/file", "out/debug/test"]) {
                let (path, content) = file.split_once('=').unwrap_or((file, ""));
                fs::create_dir_all(home.join(path).parent().unwrap()).unwrap();
                fs::write(home.join(path), content).unwrap();
            }
            let command = [home.join("out/debug/test").into()];
            let found = writable_dirs(&home.join("a/b/c"), Some(&home), &command);
            let found = found
                .iter()
                .filter_map(|dir| dir.strip_prefix(&home).ok()?.to_str());
            assert_eq!(found.collect::<Vec<_>>(), expected, "{files:?}");
        }
    }
}
