//! Guests that write to their disks while they migrate.

use std::path::Path;

use example_support::cli;

use crate::common::{End, MIGRATE, can_migrate};

/// Creates a sparse file of this size.
fn disk(folder: &Path, name: &str, length: u64) -> String {
    let path = folder.join(name);
    let file = std::fs::File::create(&path).unwrap();
    file.set_len(length).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Runs the demo, which checks what the guest reads and the contents of the files afterwards.
fn demo(options: &[&str]) -> String {
    let text = cli::succeed(MIGRATE, &[&["demo"], options].concat());
    assert!(!text.contains("wrong: "), "{text}");
    text
}

#[test]
fn disks_and_share_migrate_under_writes() {
    if !can_migrate() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    let in_place = disk(path, "in-place", 1 << 20) + ",rw";
    let over = disk(path, "over", 4 << 20) + ",snapshot";
    let read = disk(path, "read", 4096) + ",ro";
    let ata = disk(path, "ata", 4096);
    let shared = tempfile::tempdir().unwrap();
    let disks = ["--disk", &in_place, "--disk", &read, "--disk", &over];
    let others = ["--disk", &ata, "--share", shared.path().to_str().unwrap()];
    let back = ["--back", "--strategy", "automatic"];
    let text = demo(&[&back[..], &disks, &others].concat());
    assert!(text.contains("there and back with every answer"), "{text}");
    assert!(text.contains("hold every block"), "{text}");
    let untouched = std::fs::read(path.join("over")).unwrap();
    assert!(untouched.iter().all(|&byte| byte == 0));
}

#[test]
#[ignore = "long test"]
fn long_a_link_failure_during_handover_loses_no_write() {
    if !can_migrate() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let in_place = disk(folder.path(), "disk", 1 << 20) + ",rw";
    for strategy in ["pre-copy", "post-copy"] {
        let cut = ["--strategy", strategy, "--cut-at", "hand-over"];
        let text = demo(&[&cut[..], &["--disk", &in_place]].concat());
        assert!(text.contains("hold every block"), "{text}");
    }
}

#[test]
#[ignore = "long test"]
fn long_disks_stay_intact_if_one_side_is_killed_during_handover() {
    if !can_migrate() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let in_place = disk(folder.path(), "disk", 1 << 20) + ",rw";
    for (end, verdict) in [
        ("source", "is lost with it"),
        ("destination", "the source does not run its old copy"),
    ] {
        let kill = ["--strategy", "pre-copy", "--kill", end];
        let at = ["--kill-at", "hand-over", "--disk", &in_place];
        let text = demo(&[&kill[..], &at].concat());
        assert!(text.contains(verdict), "{text}");
    }
}

#[test]
fn migration_is_refused_without_same_disk() {
    if !can_migrate() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let own = disk(folder.path(), "disk", 1 << 20) + ",rw";
    let short = disk(folder.path(), "short", 1 << 19) + ",rw";
    let copy = disk(folder.path(), "copy", 1 << 20) + ",rw";
    let work = "i=0; while i=$((i+1)); do echo $i | dd of=/dev/vda conv=notrunc,fsync 2>/dev/null && echo \"wrote $i.\"; done";
    for (disk, here, there) in [
        (
            &short,
            "a disk has a different size at the destination",
            None,
        ),
        (
            &copy,
            "the destination could not load the devices",
            Some("copy is not the file that the guest writes"),
        ),
    ] {
        let mut destination = End::start(MIGRATE, &["receive", "--disk", disk]);
        let address = destination.read_text_after("listens at ");
        let send = ["send", "--to", &address, "--disk", &own, "--run", work];
        let mut source = End::start(MIGRATE, &send);
        let reason = source.read_text_after("the guest stays: ");
        assert!(reason.contains(here), "{reason}");
        if let Some(there) = there {
            destination.read_text_after(there);
        }
        // Check that the guest keeps running at the source, and that its writes reach the disk.
        let said = source.read_text_after("wrote ");
        let said: u64 = said.split('.').next().unwrap().parse().unwrap();
        drop(source);
        let bytes = std::fs::read(folder.path().join("disk")).unwrap();
        let written = bytes.split(|&byte| byte == b'\n').next().unwrap();
        let written: u64 = std::str::from_utf8(written).unwrap().parse().unwrap();
        assert!(written >= said, "{written} after {said}");
    }
}

#[test]
fn invalid_disk_options_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let full = folder.path().join("full");
    std::fs::write(&full, [1; 1 << 20]).unwrap();
    let full = full.to_str().unwrap();
    let (code, text) = cli::run(MIGRATE, &["demo", "--disk", &format!("{full},rw")]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("give it an empty one"), "{text}");
    let twice = ["receive", "--disk", full, "--disk", full];
    let (code, text) = cli::run(MIGRATE, &twice);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("the ATA channel has one disk"), "{text}");
    cli::ends_with(1, MIGRATE, &["receive", "--disk", "/no/such/disk,rw"]);
    cli::ends_with(2, MIGRATE, &["receive", "--disk", ",rw"]);
}

#[test]
#[ignore = "system test"]
fn source_reports_a_failed_write() {
    if !can_migrate() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let image = disk(directory.path(), "disk", 4 << 30) + ",rw";
    let mut destination = End::start(MIGRATE, &["receive", "--disk", &image]);
    let address = destination.read_text_after("listens at ");
    // Limit the file size, so that the host refuses writes beyond 2 GiB.
    let script = "trap '' XFSZ; ulimit -f 2097152
        \"$0\" send --to $1 --disk \"$2\" --strategy stop-and-copy --after written \\
            --run 'echo | dd of=/dev/vda bs=1M seek=3000 conv=fsync; echo; echo written'
        echo status $?";
    let mut source = End::start("bash", &["-c", script, MIGRATE, &address, &image]);
    source.read_text_after("the guest has lost data");
    assert_eq!(source.read_text_after("status "), "1");
}

#[test]
fn destination_names_the_option_for_a_source_that_shares_over_9p() {
    if !can_migrate() {
        return;
    }
    let shared = tempfile::tempdir().unwrap();
    let share = ["--share", shared.path().to_str().unwrap()];
    let receive = ["receive", "--listen", "127.0.0.1:0"];
    let mut destination = End::start(MIGRATE, &[&receive[..], &share].concat());
    let address = destination.read_text_after("listens at ");
    let send = ["send", "--to", &address, "--share-9p"];
    let _source = End::start(MIGRATE, &[&send[..], &share].concat());
    let remedy = destination.read_text_after("refused a guest: ");
    assert!(remedy.ends_with("destination with --share-9p"), "{remedy}");
}
