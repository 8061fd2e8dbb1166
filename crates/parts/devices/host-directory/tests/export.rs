//! Tests views, root access and locks on real host directories.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use host_directory::{Creator, Export, FileLocks, Lock, LockClass, LockKind, View};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{
    AtFlags, FileType, OFlags, RenameFlags, Uid, XattrFlags, getxattr, makedev, setxattr,
};
use rustix::io::{Errno, Result};
use rustix::process::{getegid, geteuid};

fn find(export: &Export, path: &str) -> Result<File> {
    let root = export.root().try_clone().unwrap();
    path.split('/')
        .try_fold(root, |above, name| export.look_up(&above, name.as_bytes()))
}

#[test]
fn paths_outside_the_view_are_hidden_from_lookups_and_listings() {
    let top = tempfile::tempdir().unwrap();
    let paths = ["a", "a/f", "a/b", "a/b/f", "a/b/c", "a/b/c/f", "ab", "ab/f"];
    for path in paths.map(|path| top.path().join(path)) {
        match path.ends_with("f") {
            true => fs::write(path, "").unwrap(),
            false => fs::create_dir(path).unwrap(),
        }
    }
    for (view, expected) in [
        (View::none(), ""),
        (View::all().hide("/a/"), "a ab ab/f"),
        (
            View::all().hide("a").show("a/b/c").hide("a/../ab/f"),
            "a a/b a/b/c a/b/c/f ab",
        ),
        (View::none().show("/a").hide("/a/b"), "a a/f a/b"),
    ] {
        let mut export = Export::open(top.path(), false).unwrap();
        export.set_view(view);
        let found: Vec<_> = paths
            .into_iter()
            .filter(|path| find(&export, path).is_ok())
            .collect();
        assert_eq!(found.join(" "), expected);
        for (above, name) in paths.iter().filter_map(|path| path.rsplit_once('/')) {
            let Ok(directory) = find(&export, above) else {
                continue;
            };
            let listed = export
                .listing(&directory)
                .unwrap()
                .kind(name.as_bytes(), FileType::Unknown);
            assert_eq!(
                listed.is_some(),
                found.contains(&&*format!("{above}/{name}"))
            );
        }
        let root = export.root();
        assert_eq!(
            export.rename((root, b"a"), (root, b"z"), RenameFlags::empty()),
            Err(Errno::ROFS)
        );
    }
}

fn export_with_mapped_owners(path: &Path) -> Export {
    let mut export = Export::open(path, false).unwrap();
    export.map_owners((geteuid().as_raw(), getegid().as_raw()), (0, 0));
    export
}

#[test]
fn trusted_attribute_of_a_symbolic_link_lasts_for_the_run() -> Result<()> {
    let top = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(".", top.path().join("link")).unwrap();
    let export = export_with_mapped_owners(top.path());
    let link = find(&export, "link")?;
    let set = |name: &str, flags| export.set_xattr(&link, name.as_bytes(), b"43", flags);
    assert_eq!(set("user.a", XattrFlags::empty()), Err(Errno::PERM));
    assert_eq!(set("trusted.a", XattrFlags::REPLACE), Err(Errno::NODATA));
    set("trusted.a", XattrFlags::CREATE)?;
    assert_eq!(set("trusted.a", XattrFlags::CREATE), Err(Errno::EXIST));
    assert_eq!(export.xattr(&link, b"trusted.a")?, b"43");
    assert_eq!(export.xattr_names(&link)?, b"trusted.a\0");
    assert_eq!(
        export.xattr(export.root(), b"trusted.a"),
        Err(Errno::NODATA)
    );
    assert!(export.warning().unwrap().contains("only for this run"));
    export.remove_xattr(&link, b"trusted.a")?;
    assert_eq!(export.warning(), None);
    let refused = (0..2000).find(|n| set(&format!("trusted.{n}"), XattrFlags::empty()).is_err());
    assert_eq!(refused, Some(1024));
    Ok(())
}

fn roots_changes_persist(top: &Path) -> Result<()> {
    let (export, creator) = (
        export_with_mapped_owners(top),
        Creator::new(Some(7), 8, 0o022),
    );
    let closed = export.mkdir(export.root(), b"d", 0, creator)?;
    let file = export.create(&closed, Some(b"f"), OFlags::RDONLY, 0o6111, creator)?;
    export.reopen(&file, OFlags::RDWR)?;
    export.set_xattr(&file, b"security.capability", b"x", XattrFlags::empty())?;
    export.mknod(&closed, b"null", 0o020_666, makedev(1, 3), creator)?;
    export.mknod(&closed, b"pipe", 0o010_600, 0, creator)?;
    export.symlink(export.root(), b"link", b"f", creator)?;
    export.rename(
        (export.root(), b"link"),
        (&closed, b"link"),
        RenameFlags::WHITEOUT,
    )?;
    let first = export.symlink(&closed, b"first", b"f", creator)?;
    for (directory, uid) in [(&closed, 9), (export.root(), 10)] {
        export.link(&first, directory, b"second")?;
        let is_refused = uid == 10 && !geteuid().is_root();
        assert_eq!(
            export.set_owner(&first, Some(uid), None).err(),
            is_refused.then_some(Errno::MLINK)
        );
        for link in [&first, &export.look_up(directory, b"second")?] {
            assert_eq!(
                export.attributes(link)?.stx_uid,
                if is_refused { 9 } else { uid }
            );
        }
        export.unlink(directory, b"second", AtFlags::empty())?;
    }
    export.unlink(&closed, b"first", AtFlags::empty())?;
    // Any other warning would take the place of this one.
    assert!(export.warning().unwrap().contains("set-user-ID"));

    let export = export_with_mapped_owners(top);
    assert_eq!(export.xattr_names(&file)?, b"security.capability\0");
    assert_eq!(export.xattr(&file, b"security.capability")?, b"x");
    assert_eq!(
        export.xattr(&file, b"user.virtio-9p.mode"),
        Err(Errno::OPNOTSUPP)
    );
    assert_eq!(
        export
            .listing(export.root())?
            .kind(b"link", FileType::RegularFile),
        Some(FileType::CharacterDevice)
    );
    for (name, in_guest, on_host, minor) in [
        ("f", 0o106_111, 0o100_111, 0),
        ("null", 0o020_644, 0o100_600, 3),
        ("pipe", 0o010_600, 0o010_600, 0),
        ("link", 0o120_777, 0o120_777, 0),
    ] {
        let file = export.look_up(&closed, name.as_bytes())?;
        let shown = export.attributes(&file)?;
        assert_eq!(
            (
                shown.stx_mode,
                shown.stx_uid,
                shown.stx_gid,
                shown.stx_rdev_minor
            ),
            (in_guest, 7, 8, minor),
            "{name}"
        );
        assert_eq!(file.metadata().unwrap().mode(), on_host, "{name}");
        assert!(getxattr(top.join("d").join(name), "security.capability", &mut [0; 9]).is_err());
        export.unlink(&closed, name.as_bytes(), AtFlags::empty())?;
    }
    assert_eq!(closed.metadata().unwrap().mode(), 0o040_000);
    export.unlink(export.root(), b"d", AtFlags::REMOVEDIR)
}

#[test]
fn guest_has_root_access_whether_or_not_server_is_privileged() {
    for drops_root in [false, geteuid().is_root()] {
        let top = tempfile::tempdir().unwrap();
        test_support::require!(
            "xattr",
            setxattr(top.path(), "user.x", b"x", XattrFlags::empty())
        );
        let path = top.path().to_owned();
        let thread = std::thread::spawn(move || {
            if drops_root {
                chown(&path, Some(65534), None).unwrap();
                rustix::thread::set_thread_uid(Uid::from_raw(65534)).unwrap();
            }
            roots_changes_persist(&path).unwrap();
        });
        thread.join().unwrap();
    }
}

/// Compares the locks of four owners in two guests with the locks that Linux grants to four open
/// file descriptions of a reference file.
#[test]
fn lock_conflicts_match_linux() {
    use rustix::fs::FlockOperation::{NonBlockingLockExclusive, NonBlockingLockShared, Unlock};
    let top = tempfile::tempdir().unwrap();
    let export = Export::open(top.path(), false).unwrap();
    let open = |name| {
        File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(top.path().join(name))
            .unwrap()
    };
    for seed in 0..test_support::cases(500_u64) {
        let mut guests = [(); 2].map(|()| FileLocks::new(&export, &open("shared")).unwrap());
        let judges = [(); 4].map(|()| open("local"));
        let mut state = seed;
        let mut below = |limit: u8| seeded_rng::splitmix64(&mut state).to_le_bytes()[0] % limit;
        for step in 0..200 {
            let (owner, start, length) = (usize::from(below(4)), below(12), below(6));
            let (kind, l_type, operation) = match below(4) {
                0 => (LockKind::Shared, libc::F_RDLCK, NonBlockingLockShared),
                1 => (LockKind::Exclusive, libc::F_WRLCK, NonBlockingLockExclusive),
                _ => (LockKind::Unlocked, libc::F_UNLCK, Unlock),
            };
            let mut lock = Lock::new(LockClass::Flock, kind, owner as u64);
            let is_granted = if below(4) == 0 {
                rustix::fs::flock(&judges[owner], operation).is_ok()
            } else {
                (lock.class, lock.start) = (LockClass::Record, start.into());
                lock.end = length
                    .checked_sub(1)
                    .map_or(Lock::END, |rest| (start + rest).into());
                let record = libc::flock {
                    l_type: l_type.try_into().unwrap(),
                    l_whence: 0,
                    l_start: start.into(),
                    l_len: length.into(),
                    l_pid: 0,
                };
                fcntl(&judges[owner], FcntlArg::F_OFD_SETLK(&record)).is_ok()
            };
            let expected = is_granted.then_some(()).ok_or(Errno::AGAIN);
            assert_eq!(
                guests[owner % 2].set(&export, lock),
                expected,
                "seed {seed}, step {step}: {lock:?}"
            );
        }
    }
}

fn export_with_protected_path(root: &Path, path: &Path) -> Export {
    let mut export = Export::open(root, false).unwrap();
    export.map_owners((geteuid().as_raw(), getegid().as_raw()), (0, 0));
    export.protect(path).unwrap();
    export
}

/// Asserts that every way to create `name` fails, except `mkdir`, which is not tried. The root must
/// contain the file `free`.
fn assert_cannot_add(export: &Export, directory: &File, name: &[u8]) {
    let (creator, free) = (Creator::new(None, 0, 0), find(export, "free").unwrap());
    let rename = |flags| export.rename((export.root(), b"free"), (directory, name), flags);
    let results = [
        export
            .create(directory, Some(name), OFlags::RDWR, 0o600, creator)
            .err(),
        export.symlink(directory, name, b"free", creator).err(),
        export
            .mknod(directory, name, libc::S_IFIFO, 0, creator)
            .err(),
        export
            .mknod(directory, name, libc::S_IFCHR, 0, creator)
            .err(),
        export.link(&free, directory, name).err(),
        rename(RenameFlags::empty()).err(),
        rename(RenameFlags::EXCHANGE).err(),
    ];
    assert_eq!(results, [Some(Errno::ROFS); 7]);
}

#[test]
fn protected_directory_is_read_only_through_every_path() {
    let top = tempfile::tempdir().unwrap();
    let path = |name| top.path().join(name);
    fs::create_dir_all(path("real/cache/sub")).unwrap();
    fs::create_dir(path("home")).unwrap();
    std::os::unix::fs::symlink("../real", path("home/link")).unwrap();
    fs::write(path("real/cache/sub/file"), "kept").unwrap();
    fs::write(path("free"), "").unwrap();
    let export = export_with_protected_path(top.path(), &path("home/link/cache"));
    let (root, at) = (export.root(), |path| find(&export, path).unwrap());
    for file in ["real/cache", "real/cache/sub/file"].map(at) {
        let results = [
            export.reopen(&file, OFlags::WRONLY).err(),
            export.reopen(&file, OFlags::TRUNC).err(),
            export.link(&file, root, b"alias").err(),
            export.set_mode(&file, 0o777).err(),
            export.set_owner(&file, Some(1), None).err(),
            export
                .set_xattr(&file, b"user.a", b"", XattrFlags::empty())
                .err(),
            export.remove_xattr(&file, b"user.a").err(),
        ];
        assert_eq!(results, [Some(Errno::ROFS); 7]);
        export.reopen(&file, OFlags::RDONLY).unwrap();
    }
    for (directory, name) in [
        (&**root, "home"),
        (root, "real"),
        (&at("home"), "link"),
        (&at("real"), "cache"),
        (&at("real/cache/sub"), "file"),
        (&at("real/cache"), "new"),
    ] {
        let name = name.as_bytes();
        assert_cannot_add(&export, directory, name);
        let moved = export.rename((directory, name), (root, b"moved"), RenameFlags::empty());
        let removed = export.unlink(directory, name, AtFlags::empty());
        assert_eq!([moved, removed], [Err(Errno::ROFS); 2]);
    }
    export.link(&at("free"), &at("real"), b"cache2").unwrap();
    export.reopen(&at("real/cache2"), OFlags::RDWR).unwrap();
    let inside = export_with_protected_path(&path("real/cache/sub"), &path("home/link/cache"));
    assert_eq!(
        inside.unlink(inside.root(), b"file", AtFlags::empty()),
        Err(Errno::ROFS)
    );
}

#[test]
fn missing_protected_directory_cannot_be_created() {
    let top = tempfile::tempdir().unwrap();
    fs::write(top.path().join("free"), "").unwrap();
    let export = export_with_protected_path(top.path(), &top.path().join("parent/cache"));
    let mkdir = |above: &File, name| export.mkdir(above, name, 0o700, Creator::new(None, 0, 0));
    // Repeat the checks after the host has removed both directories.
    for _ in 0..2 {
        assert_cannot_add(&export, export.root(), b"parent");
        let parent = mkdir(export.root(), b"parent").unwrap();
        assert_cannot_add(&export, &parent, b"cache");
        assert_eq!(mkdir(&parent, b"cache").err(), Some(Errno::ROFS));
        fs::create_dir(top.path().join("parent/cache")).unwrap();
        let cache = find(&export, "parent/cache").unwrap();
        assert_eq!(mkdir(&cache, b"new").err(), Some(Errno::ROFS));
        fs::remove_dir_all(top.path().join("parent")).unwrap();
    }
}

#[test]
fn directory_stays_protected_when_ancestor_is_unsearchable() {
    let top = tempfile::tempdir().unwrap();
    let path = top.path().to_owned();
    let thread = std::thread::spawn(move || {
        if geteuid().is_root() {
            chown(&path, Some(65534), None).unwrap();
            rustix::thread::set_thread_uid(Uid::from_raw(65534)).unwrap();
        }
        fs::create_dir_all(path.join("home/real/cache")).unwrap();
        std::os::unix::fs::symlink("real", path.join("home/link")).unwrap();
        let export = export_with_protected_path(&path, &path.join("home/link/cache"));
        let [home, real, cache] =
            ["home", "home/real", "home/real/cache"].map(|path| find(&export, path).unwrap());
        export.set_mode(&home, 0).unwrap();
        let moved = export.rename((&real, b"cache"), (&real, b"moved"), RenameFlags::empty());
        let changed = export.set_mode(&cache, 0o777);
        export.set_mode(&home, 0o700).unwrap();
        assert_eq!([moved, changed], [Err(Errno::ROFS); 2]);
    });
    thread.join().unwrap();
}

#[test]
fn protection_follows_the_hosts_renames_and_links_at_once() {
    let top = tempfile::tempdir().unwrap();
    let path = |name| top.path().join(name);
    fs::create_dir_all(path("work/sub")).unwrap();
    fs::create_dir(path("cache")).unwrap();
    fs::write(path("work/sub/file"), "").unwrap();
    let export = export_with_protected_path(top.path(), &path("cache"));
    let files = ["work/sub", "work/sub/file"].map(|name| find(&export, name).unwrap());
    let change = || files.each_ref().map(|file| export.set_mode(file, 0o700));
    assert_eq!(change(), [Ok(()); 2]);
    fs::rename(path("work"), path("cache/work")).unwrap();
    assert_eq!(change(), [Err(Errno::ROFS); 2]);
    fs::rename(path("cache/work"), path("work")).unwrap();
    assert_eq!(change(), [Ok(()); 2]);
    fs::remove_dir(path("cache")).unwrap();
    std::os::unix::fs::symlink("work", path("cache")).unwrap();
    assert_eq!(change(), [Err(Errno::ROFS); 2]);
    // An allowed change of one name says nothing about its siblings.
    let (root, creator) = (export.root(), Creator::new(None, 0, 0));
    export.mkdir(root, b"other", 0o700, creator).unwrap();
    assert_eq!(
        export.unlink(root, b"cache", AtFlags::empty()),
        Err(Errno::ROFS)
    );
}
