//! Tests creating, renaming and removing names, which may contain arbitrary bytes.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use crate::client::Field::{Name, Word};
use crate::client::{ACCES, Client, EXIST, NOENT, NOTDIR, PERM, ROOT, host_file_mode};

#[test]
fn names_may_contain_arbitrary_bytes() {
    let mut client = Client::new();
    let longest = [b'n'; 255];
    let names: [&[u8]; 7] = [
        b"with spaces  ",
        b"with\nnew\tlines\r",
        "Übergrößenträger 日本語".as_bytes(),
        b"not \xff\xfe UTF-8 \x80",
        b"-rf *\\\"'$(x)",
        b"...",
        &longest,
    ];
    for name in names {
        let fid = client.create(ROOT, name, 0o600).unwrap();
        client.write(fid, 0, name).unwrap();
        let on_host = client.folder.path().join(OsStr::from_bytes(name));
        assert_eq!(fs::read(on_host).unwrap(), name);
    }
    let (fid, _) = client.walk(ROOT, &[]).unwrap();
    client.lopen(fid, 0).unwrap();
    let mut expected = names.map(<[u8]>::to_vec);
    expected.sort();
    let listed: Vec<_> = client.list(fid).into_iter().map(|entry| entry.0).collect();
    assert_eq!(listed, expected);
    assert_eq!(
        client.create(ROOT, &[b'n'; 256], 0o600),
        Err(36),
        "ENAMETOOLONG"
    );
    for name in expected {
        client.unlink(ROOT, &name, 0).unwrap();
    }
    assert_eq!(client.list(fid), []);
}

#[test]
fn mkdir_and_rmdir_work() {
    let mut client = Client::new();
    client.mkdir(ROOT, b"a", 0o777).unwrap();
    assert_eq!(
        host_file_mode(client.path("a")),
        0o777,
        "whatever our umask is"
    );
    assert_eq!(client.mkdir(ROOT, b"a", 0o755), Err(EXIST));
    let a = client.fid("a");
    client.mkdir(a, b"b", 0o700).unwrap();
    assert!(client.path("a/b").is_dir());
    assert_eq!(client.unlink(ROOT, b"a", 0x200), Err(39), "ENOTEMPTY");
    assert_eq!(client.unlink(a, b"b", 0), Err(21), "EISDIR");
    client.unlink(a, b"b", 0x200).unwrap();
    client.unlink(ROOT, b"a", 0x200).unwrap();
    assert!(!client.path("a").exists());
    assert_eq!(
        client.mkdir(a, b"b", 0o700),
        Err(NOENT),
        "in a folder that is gone"
    );
}

#[test]
fn a_fid_follows_its_file_through_renames() {
    let mut client = Client::new();
    client.mkdir(ROOT, b"from", 0o755).unwrap();
    client.mkdir(ROOT, b"to", 0o755).unwrap();
    let (from, to) = (client.fid("from"), client.fid("to"));
    let fid = client.create(from, b"old", 0o600).unwrap();
    client.rename((from, b"old"), (to, b"new")).unwrap();
    client.write(fid, 0, b"moved").unwrap();
    assert_eq!(fs::read(client.path("to/new")).unwrap(), b"moved");
    client.rename((ROOT, b"to"), (from, b"inner")).unwrap();
    assert_eq!(client.rename((from, b"old"), (to, b"new")), Err(NOENT));
    client.rename((to, b"new"), (to, b"newer")).unwrap();
    assert_eq!(fs::read(client.path("from/inner/newer")).unwrap(), b"moved");
    assert_eq!(
        client.rename((ROOT, b"from"), (to, b"loop")),
        Err(22),
        "EINVAL"
    );
}

#[test]
fn hard_links_and_symlinks_work() {
    let mut client = Client::new();
    let fid = client.create(ROOT, b"file", 0o600).unwrap();
    client.write(fid, 0, b"one file").unwrap();
    client
        .call(70, &[Word(ROOT), Word(fid), Name(b"hard")])
        .unwrap();
    let metadata = fs::metadata(client.path("hard")).unwrap();
    assert_eq!((metadata.nlink(), metadata.len()), (2, 8));

    client.symlink(ROOT, b"soft", b"file").unwrap();
    assert_eq!(fs::read(client.path("soft")).unwrap(), b"one file");
    let soft = client.fid("soft");
    assert_eq!(client.call(22, &[Word(soft)]).unwrap(), b"\x04\x00file");
    assert_eq!(
        client.lopen(soft, 0),
        Err(ACCES),
        "following is the guest's matter"
    );
    // Creates a link to the symbolic link, not to its target.
    client
        .call(70, &[Word(ROOT), Word(soft), Name(b"other")])
        .unwrap();
    assert_eq!(
        fs::read_link(client.path("other")).unwrap(),
        OsStr::new("file")
    );
    let long = [b'x'; 4000];
    client.symlink(ROOT, b"long", &long).unwrap();
    let long_link = client.fid("long");
    assert_eq!(client.call(22, &[Word(long_link)]).unwrap()[2..], long);
}

#[test]
fn special_files_cannot_be_opened() {
    let mut client = Client::new();
    let make = |client: &mut Client, name: &[u8], mode| {
        let fields = [
            Word(ROOT),
            Name(name),
            Word(mode),
            Word(1),
            Word(3),
            Word(u32::MAX),
        ];
        client.call(18, &fields)
    };
    make(&mut client, b"pipe", 0o010_644).unwrap();
    assert!(
        fs::metadata(client.path("pipe"))
            .unwrap()
            .file_type()
            .is_fifo()
    );
    let pipe = client.fid("pipe");
    assert_eq!(
        client.lopen(pipe, 0),
        Err(ACCES),
        "or we would wait for a writer"
    );
    assert_eq!(client.create(ROOT, b"pipe", 0o600), Err(ACCES));
    make(&mut client, b"file", 0o100_640).unwrap();
    assert_eq!(host_file_mode(client.path("file")), 0o640);
    assert_eq!(make(&mut client, b"null", 0o020_666), Err(PERM));
    assert_eq!(make(&mut client, b"disk", 0o060_666), Err(PERM));
    assert!(!client.path("null").exists() && !client.path("disk").exists());
}

#[test]
fn partial_walk_reports_progress() {
    let mut client = Client::new();
    fs::create_dir_all(client.path("a/b")).unwrap();
    fs::write(client.path("a/file"), "").unwrap();
    let (fid, qids) = client.walk(ROOT, &[b"a", b"b", b"c"]).unwrap();
    assert_eq!((qids.len(), qids[0]), (2 + 2 * 13, 2));
    assert_eq!(
        client.getattr(fid),
        Err(crate::client::BADF),
        "no fid of half a way"
    );
    assert_eq!(client.walk(ROOT, &[b"x", b"b"]), Err(NOENT));
    let file = client.fid("a/file");
    assert_eq!(client.walk(file, &[b"x"]), Err(NOTDIR));
    assert_eq!(client.walk(ROOT, &[&b"a"[..]; 17]), Err(22));
}
