//! Caches for the ordinary user that root's tests become, who cannot write to the target directory.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{lchown, symlink};
use std::path::{Path, PathBuf};

use linux_guests::{cache, new_file};

const NOBODY: Option<u32> = Some(65534);
const LINKED_PREFIXES: [&str; 4] = ["linux-", "busybox", "modules", "lists"];

/// The cache that all tests share, so that they reuse unpacked kernels and snapshots.
pub(crate) fn shared() -> PathBuf {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("ordinary-user-cache");
    fill(&directory);
    directory
}

/// Gives `directory` root's packages, indexes and apt's answers, to save the downloads.
pub(crate) fn fill(directory: &Path) {
    create_directory(directory);
    create_directory(&directory.join("softmetal"));
    link_packages(
        &cache::directory().unwrap(),
        &directory.join("softmetal/guests"),
    );
}

fn create_directory(path: &Path) {
    fs::create_dir_all(path).unwrap();
    lchown(path, NOBODY, NOBODY).unwrap();
}

fn link_packages(from: &Path, to: &Path) {
    create_directory(to);
    let are_answers = from.ends_with("answers");
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let is_package = LINKED_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix));
        if are_answers {
            copy_answer(&entry.path(), &to.join(name));
        } else if is_package {
            // An earlier test, or the user's own run, may have created the entry.
            if let Err(error) = symlink(entry.path(), to.join(&name)) {
                assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{name}: {error}");
            }
        } else if ["answers", "suites", "unstable"].contains(&name.as_str()) {
            link_packages(&entry.path(), &to.join(name));
        }
    }
}

/// Copies instead of linking, because the user must be able to replace an outdated answer.
/// Otherwise each run would ask apt again.
fn copy_answer(from: &Path, to: &Path) {
    if to.exists() {
        return;
    }
    // Another test's run may have renamed its temporary file since it was listed.
    let Ok(answer) = fs::read(from) else {
        return;
    };
    new_file::publish(to, &answer).unwrap();
    lchown(to, NOBODY, NOBODY).unwrap();
}
