//! The program, as a user runs it.

use std::fs;
use std::io::Write;
use std::process::{Command, Output, Stdio};

fn shfs(arguments: &[&str], input: &[u8]) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_shfs"))
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The program may have exited without reading its input.
    let _ = child.stdin.take().unwrap().write_all(input);
    child.wait_with_output().unwrap()
}

#[track_caller]
fn run_successfully(arguments: &[&str], input: &[u8]) -> Vec<u8> {
    let output = shfs(arguments, input);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {said}");
    output.stdout
}

#[track_caller]
fn assert_fails_with(code: i32, arguments: &[&str], words: &str) {
    let output = shfs(arguments, b"");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {said}");
    assert!(said.contains(words), "{arguments:?}: {said}");
}

#[test]
fn directory_is_unchanged_after_packing_and_extracting() {
    let here = tempfile::tempdir().unwrap();
    let path = |name: &str| here.path().join(name).to_str().unwrap().to_owned();
    fs::create_dir_all(path("site/css")).unwrap();
    for index in 0..200_usize {
        fs::write(path(&format!("site/{index}.html")), vec![b'x'; index * 97]).unwrap();
    }
    fs::write(path("site/css/site.css"), "body {}").unwrap();
    let (image, site, out) = (path("site.img"), path("site"), path("out"));

    run_successfully(&["make", &image, &site, "64K"], b"");
    assert_eq!(
        run_successfully(&["get", &image, "css/site.css"], b""),
        b"body {}"
    );
    run_successfully(&["put", &image, "css/site.css"], b"p {}");
    run_successfully(&["remove", &image, "7.html"], b"");
    run_successfully(&["check", &image], b"");
    let listed = String::from_utf8(run_successfully(&["list", &image], b"")).unwrap();
    assert_eq!(listed.lines().count(), 200);
    run_successfully(&["extract", &image, &out], b"");
    assert_eq!(fs::read(path("out/css/site.css")).unwrap(), b"p {}");
    assert_eq!(fs::read(path("out/199.html")).unwrap().len(), 199 * 97);
    assert!(!fs::exists(path("out/7.html")).unwrap());

    assert_fails_with(1, &["extract", &image, &out], "exists");
    assert_fails_with(1, &["get", &image, "7.html"], "no file \"7.html\"");
    assert_fails_with(1, &["list", &site], "site");
    assert_fails_with(1, &["list", &path("site/9.html")], "shfs volume");
    assert_fails_with(1, &["make", &image, &site, "much"], "not a number of bytes");
    assert_fails_with(2, &["make", &image], "usage");
    assert!(
        String::from_utf8(run_successfully(&["--help"], b""))
            .unwrap()
            .contains("usage")
    );

    // Changes one byte of a file, after the table.
    let mut bytes = fs::read(&image).unwrap();
    let place = bytes.iter().rposition(|&byte| byte == b'x').unwrap();
    bytes[place] = b'y';
    fs::write(&image, bytes).unwrap();
    assert_fails_with(1, &["check", &image], "1 of 200 files are damaged");
}

#[test]
fn extracted_file_names_cannot_escape_the_target_directory() {
    let here = tempfile::tempdir().unwrap();
    let path = |name: &str| here.path().join(name).to_str().unwrap().to_owned();
    fs::create_dir(path("empty")).unwrap();
    for name in ["../outside", "/tmp/outside", "a/../../outside"] {
        let image = path("image");
        run_successfully(&["make", &image, &path("empty"), "64K"], b"");
        run_successfully(&["put", &image, name], b"x");
        assert_fails_with(1, &["extract", &image, &path("out")], "would not be below");
        assert!(!fs::exists(path("outside")).unwrap());
        fs::remove_dir_all(path("out")).unwrap();
    }
}

/// Builds a volume twice from the directory that contains its own image file.
#[test]
fn volume_built_from_its_own_directory_omits_its_image_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("index.html"), "hi").unwrap();
    fs::write(path("photo.jpg"), vec![7; 30_000]).unwrap();
    fs::write(path("style.css"), "p {}").unwrap();
    let (image, site) = (path("site.img"), path(""));
    for _ in 0..2 {
        let printed = run_successfully(&["make", &image, &site], b"");
        assert!(printed.starts_with(b"3 files, "));
        assert_eq!(
            run_successfully(&["get", &image, "style.css"], b""),
            b"p {}"
        );
    }
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 4);
}

/// If a volume cannot be created, the old one is kept.
#[test]
fn failed_build_keeps_old_volume() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let site = path("site");
    fs::create_dir(&site).unwrap();
    fs::write(path("site/a"), "a").unwrap();
    let image = path("site.img");
    run_successfully(&["make", &image, &site], b"");
    let before = fs::read(&image).unwrap();
    // An existing file that cannot be read.
    std::os::unix::fs::symlink("/proc/self/mem", path("site/b")).unwrap();
    assert_fails_with(1, &["make", &image, &site], "");
    assert!(fs::read(&image).unwrap() == before);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
}

#[test]
fn full_volume_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (image, site) = (path("site.img"), path("site"));
    fs::create_dir(&site).unwrap();
    // The content has no newline, so standard output buffers it until it is flushed.
    fs::write(path("site/a"), "text").unwrap();
    run_successfully(&["make", &image, &site], b"");
    for arguments in [&["--help"][..], &["list", &image], &["get", &image, "a"]] {
        let run = |stdout: Stdio| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_shfs"));
            command.args(arguments).stdout(stdout).output().unwrap()
        };
        let (_, writer) = std::io::pipe().unwrap();
        let unread = run(writer.into());
        assert!(
            unread.status.success() && unread.stderr.is_empty(),
            "{unread:?}"
        );
        let full = run(fs::File::create("/dev/full").unwrap().into());
        assert_eq!(full.status.code(), Some(1), "{full:?}");
    }
}

/// A volume that is in use must not be modified, because its server would keep using cached entries
/// that refer to overwritten data.
#[test]
fn a_volume_in_use_is_not_changed() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (image, site) = (path("site.img"), path("site"));
    fs::create_dir(&site).unwrap();
    run_successfully(&["make", &image, &site, "1M"], b"");
    let machine = disk_image::DiskImage::open(&image, disk_image::Access::Read).unwrap();
    run_successfully(&["list", &image], b"");
    for arguments in [
        &["put", &image, "a"][..],
        &["remove", &image, "a"],
        &["make", &image, &site],
    ] {
        assert_fails_with(1, arguments, "another program uses it");
    }
    drop(machine);
    run_successfully(&["put", &image, "a"], b"text");
}

#[test]
fn dangling_links_are_skipped_with_a_note() {
    let here = tempfile::tempdir().unwrap();
    let path = |name: &str| here.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("page"), "text").unwrap();
    let dangling = [
        (".#page", "me@host.1"),
        ("loop", "loop"),
        ("below", "page/x"),
    ];
    for (link, target) in dangling.into_iter().chain([("alias", "page")]) {
        std::os::unix::fs::symlink(target, path(link)).unwrap();
    }
    let made = shfs(&["make", &path("image"), &path("")], b"");
    assert!(made.stdout.starts_with(b"2 files"), "{made:?}");
    let notes = String::from_utf8_lossy(&made.stderr);
    for (link, _) in dangling {
        assert!(notes.contains(&format!("{link}, a dangling")), "{notes}");
    }
    assert_eq!(
        run_successfully(&["get", &path("image"), "alias"], b""),
        b"text"
    );
}
