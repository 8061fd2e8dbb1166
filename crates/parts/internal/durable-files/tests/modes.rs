//! State is private, and published outputs follow the umask.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use durable_files::{NewFile, create_dir_all, create_published_dir_all};

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn state_replaces_a_readable_file_with_a_private_one() {
    let at_fixed_name = |path: &Path| NewFile::create_at(path.with_extension("new"), path);
    for create in [NewFile::create, at_fixed_name] {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("state");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        create(&path).unwrap().keep().unwrap();
        assert_eq!(mode(&path), 0o600);
    }
}

#[test]
fn published_outputs_get_the_modes_of_the_standard_library() {
    let root = tempfile::tempdir().unwrap();
    let at = |name| root.path().join(name);
    fs::write(at("plain file"), "").unwrap();
    fs::create_dir(at("plain directory")).unwrap();
    let new = NewFile::create_published(&at("file")).unwrap();
    new.keep().unwrap();
    create_published_dir_all(&at("directory")).unwrap();
    assert_eq!(mode(&at("file")), mode(&at("plain file")));
    assert_eq!(mode(&at("directory")), mode(&at("plain directory")));
}

#[test]
fn only_the_last_new_directory_is_private() {
    let root = tempfile::tempdir().unwrap();
    let at = |name| root.path().join(name);
    fs::create_dir(at("plain")).unwrap();
    create_dir_all(&at("output/state")).unwrap();
    assert_eq!(mode(&at("output/state")), 0o700);
    assert_eq!(mode(&at("output")), mode(&at("plain")));
}

#[test]
fn existing_directory_keeps_its_mode() {
    let root = tempfile::tempdir().unwrap();
    fs::set_permissions(root.path(), Permissions::from_mode(0o775)).unwrap();
    create_dir_all(root.path()).unwrap();
    assert_eq!(mode(root.path()), 0o775);
}
