//! Tests atomic file replacement with `NewFile`.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use durable_files::NewFile;

fn write(new: io::Result<NewFile>, bytes: &[u8]) -> NewFile {
    let new = new.unwrap();
    new.file().write_all(bytes).unwrap();
    new
}

#[test]
fn file_is_replaced_whole_or_not_at_all() {
    let at_fixed_name = |path: &Path| NewFile::create_at(path.with_extension("new"), path);
    for create in [NewFile::create, NewFile::create_published, at_fixed_name] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let found = || {
            (
                fs::read(&path).unwrap(),
                dir.path().read_dir().unwrap().count(),
            )
        };
        fs::write(&path, "old").unwrap();
        drop(write(create(&path), b"ne"));
        assert_eq!(found(), (b"old".to_vec(), 1));
        let new = write(create(&path), b"new");
        assert_eq!(found(), (b"old".to_vec(), 2));
        new.keep().unwrap();
        assert_eq!(found(), (b"new".to_vec(), 1));
    }
}

#[test]
fn failed_rename_leaves_no_temporary_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("directory");
    let new = write(NewFile::create(&path), b"new");
    fs::create_dir(&path).unwrap();
    new.keep().unwrap_err();
    assert_eq!(dir.path().read_dir().unwrap().count(), 1);
}

#[test]
fn leftover_temporary_file_is_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let (temporary, path) = (dir.path().join("new"), dir.path().join("a"));
    fs::write(&temporary, "a longer, unfinished text").unwrap();
    write(NewFile::create_at(temporary, &path), b"new")
        .keep()
        .unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"new");
}

#[cfg(unix)]
mod unix {
    use std::io::Read;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::process::Command;

    use super::*;

    #[test]
    fn create_follows_dangling_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        symlink("file", &link).unwrap();
        for text in [b"one", b"two"] {
            write(NewFile::create(&link), text).keep().unwrap();
            assert_eq!(fs::read(dir.path().join("file")).unwrap(), text);
            assert!(link.is_symlink());
        }
    }

    #[test]
    fn replacing_a_private_file_keeps_its_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        for create in [NewFile::create, NewFile::create_published] {
            write(create(&path), b"new").keep().unwrap();
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        }
    }

    /// Not a device of the machine, which root would destroy if the test failed.
    #[test]
    fn special_file_is_written_in_place_instead_of_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        let made = Command::new("mkfifo").arg(&pipe).status();
        assert!(made.unwrap().success());
        // Opening both ends does not block.
        let reader = fs::File::options().read(true).write(true).open(&pipe);
        let (mut reader, mut bytes) = (reader.unwrap(), [0; 4]);
        write(NewFile::create(&pipe), b"sent").keep().unwrap();
        assert!(!pipe.is_file());
        reader.read_exact(&mut bytes).unwrap();
        assert_eq!(&bytes, b"sent");
    }
}
