//! Write-backs beside the host's programs and beside other runs.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::fs::{FlockOperation, fcntl_lock, flock};
use test_support::require;
use virtio_fs::{Directory, WriteBackError};

use super::disk::{Disk, Kind};
use super::guest::{Entry, FILE, Guest, record};
use super::model::{self, Node, Overlay};

/// A share with the files `file` and `tree/inner`.
fn share() -> Disk {
    let files = [
        ("", Node::directory()),
        ("file", Node::file("old")),
        ("tree", Node::directory()),
        ("tree/inner", Node::file("inner")),
    ];
    Disk::new(
        Kind::Plain,
        &files.map(|(path, it)| (path.into(), it)).into(),
    )
}

/// Returns a guest that has sent its changes.
fn run(share: &Path, change: impl FnOnce(&mut Overlay)) -> Guest {
    let mut files = model::read(share);
    files.retain(|path, _| !path.to_str().unwrap().starts_with(".write-back"));
    let mut overlay = Overlay::new(files);
    change(&mut overlay);
    let mut guest = Guest::start(share);
    let stream = overlay.stream(&mut guest, share);
    guest.send(&stream, 4096);
    guest
}

fn apply(guest: &Guest) -> String {
    format!("{:?}", guest.server.apply_changes(&mut || {}))
}

#[test]
fn file_that_is_locked_or_open_for_writing_keeps_its_name() {
    let uses: [fn(&Path) -> File; 3] = [
        |path| File::options().append(true).open(path).unwrap(),
        |path| {
            let file = File::open(path).unwrap();
            flock(&file, FlockOperation::LockShared).unwrap();
            file
        },
        |path| {
            let file = File::open(path).unwrap();
            fcntl_lock(&file, FlockOperation::LockShared).unwrap();
            file
        },
    ];
    let changes: [fn(&mut Overlay); 5] = [
        |guest| guest.remove("tree/inner"),
        |guest| guest.remove("tree"),
        |guest| guest.rename("tree", "moved"),
        |guest| guest.rename("file", "tree/inner"),
        |guest| guest.create("tree/inner", Node::file("new")),
    ];
    for (open, change) in uses.iter().flat_map(|open| changes.map(|it| (open, it))) {
        let disk = share();
        let before = model::read(&disk.share);
        let guest = run(&disk.share, |overlay| {
            overlay.create("result", Node::file("result"));
            change(overlay);
        });
        let _used = open(&disk.share.join("tree/inner"));
        let errors = apply(&guest);
        let names = |kind| errors.contains(&format!("{kind}(\"tree/inner\""));
        assert!(names("Locked") || names("InUse"), "{errors}");
        let kept = disk.share.join("guest-changes-1");
        assert_eq!(fs::read(kept.join("files/result")).unwrap(), b"result");
        fs::remove_dir_all(kept).unwrap();
        assert_eq!(model::read(&disk.share), before);
    }
}

#[test]
fn runs_take_turns_and_equal_changes_do_not_conflict() {
    let disk = share();
    let change = |overlay: &mut Overlay| {
        overlay.create("cache", Node::directory());
        overlay.create("cache/module", Node::file("compiled"));
        overlay.create("file", Node::file("new"));
        overlay.remove("tree");
    };
    let first = run(&disk.share, change);
    let second = run(&disk.share, change);
    assert_eq!(second.server.warnings(), [""; 0]);
    let (waits, is_waiting) = mpsc::channel();
    std::thread::scope(|scope| {
        let mut second = Some(second);
        let mut thread = None;
        let errors = first.server.apply_changes(&mut || {
            let Some(second) = second.take() else {
                return;
            };
            let waits = waits.clone();
            let mut progress = move || _ = waits.send(());
            thread = Some(scope.spawn(move || second.server.apply_changes(&mut progress)));
            is_waiting.recv().unwrap();
        });
        assert!(errors.is_empty(), "{errors:?}");
        let errors = thread.unwrap().join().unwrap();
        assert!(errors.is_empty(), "{errors:?}");
    });
    let paths = Vec::from_iter(model::read(&disk.share).into_keys());
    assert_eq!(paths, ["", "cache", "cache/module", "file"].map(Path::new));
}

#[test]
fn conflict_in_one_share_leaves_all_unchanged() {
    let disks = [share(), share()];
    let guests = [0, 1].map(|index| {
        run(&disks[index].share, |it| {
            it.create("file", Node::file("guest"));
        })
    });
    let contested = disks[1].share.join("file");
    let mut has_written = false;
    // The first share has taken its steps when the second one meets the conflict.
    let errors = Directory::apply_all_changes(&[&guests[0].server, &guests[1].server], &mut || {
        if !has_written && fs::read(disks[0].share.join("file")).unwrap() == b"guest" {
            fs::write(&contested, "host").unwrap();
            has_written = true;
        }
    });
    assert!(
        matches!(errors[0][0], WriteBackError::Rejected),
        "{errors:?}"
    );
    assert!(
        matches!(errors[1][0], WriteBackError::Conflict(..)),
        "{errors:?}"
    );
    for (disk, expected) in disks.iter().zip(["old", "host"]) {
        let read = |path| fs::read_to_string(disk.share.join(path)).unwrap();
        assert_eq!(read("file"), expected);
        assert_eq!(read("guest-changes-1/files/file"), "guest");
    }
}

#[test]
fn staging_directory_of_the_previous_release_is_left_alone() {
    let disk = share();
    fs::create_dir(disk.share.join(".write-back-0")).unwrap();
    fs::write(disk.share.join(".write-back-0/names"), "1 \"a\"\n").unwrap();
    fs::write(disk.share.join(".write-back-0/1"), "only copy").unwrap();
    let before = model::read(&disk.share);
    let warnings = Guest::start(&disk.share).server.warnings();
    assert!(warnings[0].contains("\"names\" lists"), "{warnings:?}");
    assert_eq!(model::read(&disk.share), before);
}

#[test]
fn times_from_the_guests_clock_keep_their_order_and_leave_the_future() {
    let disk = share();
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let ahead = now().as_secs().cast_signed() + 1000;
    let mut entries = Vec::new();
    for (name, mtime) in [("second", ahead), ("first", ahead - 1), ("set", ahead + 1)] {
        let mut entry = Entry::new(name, FILE | 0o644, 1);
        entry.times = [0, 0, mtime, 0, ahead, 0];
        entries.extend([entry.encode(), record(2, 0, b"a")].concat());
    }
    let mut guest = Guest::start(&disk.share);
    guest.send(&super::directory("root", &entries), 4096);
    assert_eq!(apply(&guest), "[]");
    let status = |name| disk.share.join(name).metadata().unwrap();
    let mtime = |name| status(name).modified().unwrap();
    assert!(mtime("file") < mtime("first") && mtime("first") < mtime("second"));
    assert!(mtime("second") <= SystemTime::now());
    assert_eq!(status("set").mtime(), ahead + 1);
}

fn shell(directory: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    let output = command.args(["-ec", script]).current_dir(directory);
    let output = output
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Git itself writes each version of the index.
#[test]
fn refreshed_git_index_is_no_conflict() {
    require!(program "git");
    let refresh = "touch -d @$$ file; git status -s > /dev/null";
    let stage = "git update-index --chmod=+x file";
    for (format, version) in [("sha1", 2), ("sha1", 4), ("sha256", 2), ("sha256", 4)] {
        for (guests, hosts, expected) in [
            (refresh, refresh, Some("100644")),
            (stage, refresh, Some("100755")),
            (refresh, stage, Some("100755")),
            (stage, "git rm -q --cached tree/inner", None),
        ] {
            let disk = share();
            let init = format!(
                "git init -q --template= --object-format={format}; git add .
                git update-index --index-version {version}"
            );
            shell(&disk.share, &init);
            let copy = tempfile::tempdir().unwrap();
            model::write(copy.path(), &model::read(&disk.share));
            shell(copy.path(), guests);
            let index = Node::file(fs::read(copy.path().join(".git/index")).unwrap());
            let guest = run(&disk.share, |it| it.create(".git/index", index));
            shell(&disk.share, hosts);
            let errors = apply(&guest);
            assert_eq!(errors == "[]", expected.is_some(), "{errors}");
            let staged = shell(
                &disk.share,
                "test ! -L .git/index.lock; git ls-files -s file",
            );
            assert!(staged.starts_with(expected.unwrap_or("100644")), "{staged}");
        }
    }
}
