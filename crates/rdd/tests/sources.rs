//! Input and output: directories, patterns, CSV, Parquet and objects.
#![cfg(feature = "threads")]

mod json;
mod large_lines;

#[cfg(feature = "object-store")]
mod objects {
    use std::sync::Arc;

    use rdd::object_store::memory::InMemory;
    use rdd::{Context, Objects, Storage};

    const TEXT: &str = "one\n\ntwo\r\nthree is longer\n\nfour";

    #[test]
    fn every_line_of_an_object_is_in_exactly_one_split() {
        let objects = Objects::new(Arc::new(InMemory::new()), "below".into());
        objects.write("text", TEXT.as_bytes()).expect("written");
        let context = Context::local(2).expect("a directory");
        for splits in 1..40 {
            let lines = context
                .text_file(objects.location("text"), splits)
                .collect();
            assert_eq!(
                lines.expect("runs"),
                TEXT.lines().collect::<Vec<_>>(),
                "{splits} splits"
            );
        }
        let error = context.text_file(objects.location("other"), 2).count();
        let error = error.expect_err("absent").to_string();
        assert!(error.contains("cannot read below/other"), "{error}");
    }

    #[test]
    fn saved_objects_are_read_by_prefix_and_pattern() {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("file://{}", directory.path().display());
        let context = Context::local(2).unwrap();
        // The second part needs a multipart upload.
        let lines = ["a".to_owned(), "b".repeat(9 << 20), "c".to_owned()];
        for url in ["memory:///", &url] {
            let objects = Objects::at(url).unwrap();
            let save = || {
                context
                    .parallelize(lines.clone(), 3)
                    .save_as_text_file(objects.location("out/köln"))
            };
            save().unwrap();
            assert!(save().unwrap_err().to_string().contains("exists"));
            assert_eq!(objects.read("out/köln/_SUCCESS").unwrap(), b"");
            let read = |name| context.text_file(objects.location(name), 2).collect();
            assert!(read("out").unwrap() == lines);
            assert_eq!(read("*/kö?n/part-*[02]").unwrap(), ["a", "c"]);
            assert!(read("out/*.gz").unwrap_err().to_string().contains("*.gz"));
        }
    }

    #[test]
    fn checkpoints_are_stored_under_url() {
        let dir = tempfile::tempdir().expect("a directory");
        let url = format!("file://{}", dir.path().display());
        let objects: Arc<dyn Storage> = Arc::new(Objects::at(&url).expect("a store"));
        let context = Context::local(2).expect("a directory");
        let numbers = context.parallelize(0..100u64, 3);
        let checkpointed = numbers.checkpoint(objects.clone(), "numbers");
        assert_eq!(checkpointed.expect("written").count(), Ok(100));
        let again = context.restore::<u64>(objects.clone(), "numbers");
        assert_eq!(again.expect("there").collect(), Ok((0..100).collect()));
        assert!(dir.path().join("numbers/manifest").exists());
        rdd::remove_checkpoint(&*objects, "numbers").expect("removed");
        assert!(!dir.path().join("numbers/manifest").exists());
        assert!(Objects::at("no url").is_err() && Objects::at("ftp://host/x").is_err());
    }
}

#[cfg(unix)]
#[test]
fn dangling_links_in_a_directory_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("a"), "line\n").unwrap();
    for (link, target) in [("alias", "a"), ("gone", "missing"), ("loop", "loop")] {
        std::os::unix::fs::symlink(target, dir.path().join(link)).unwrap();
    }
    let context = rdd::Context::local(2).unwrap();
    let lines = || context.text_file(dir.path(), 3).collect();
    for link in ["gone", "loop"] {
        crate::datasets::assert_fails(lines(), "link to a missing file");
        std::fs::remove_file(dir.path().join(link)).unwrap();
    }
    assert_eq!(lines().unwrap(), ["line", "line"]);
    assert!(
        context
            .text_file(dir.path().join("gone"), 1)
            .collect()
            .is_err()
    );
}

#[test]
fn subdirectories_and_patterns_are_read() {
    let directory = tempfile::tempdir().unwrap();
    let names = [
        "[x]/e.log",
        "a.log",
        "b.txt",
        "old/c.log",
        "old/older/d.log",
        "_tmp/f.log",
        "old/.g.log",
    ];
    for name in names {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, &name[name.len() - 5..][..1]).unwrap();
    }
    std::fs::write(directory.path().join("empty.log"), "").unwrap();
    let context = rdd::Context::local(2).unwrap();
    for splits in [1, 2, 9] {
        let read = |name| {
            context
                .text_file(directory.path().join(name), splits)
                .collect()
        };
        for (name, expected) in [
            ("", "eabcd"),
            ("*", "eabcd"),
            ("*.log", "a"),
            ("**/*.log", "eacd"),
            ("o?d", "cd"),
            ("old/**", "cd"),
            ("*/*.log", "ec"),
            ("[ab].*", "ab"),
            ("[x]/*", "e"),
            ("_*/*", "f"),
            ("empty.log", ""),
        ] {
            assert_eq!(read(name).unwrap().concat(), expected, "{name}");
        }
        for name in ["*.gz", "missing/*", "[a"] {
            assert!(read(name).unwrap_err().to_string().contains(name));
        }
    }
}

#[cfg(target_os = "linux")]
#[test]
fn special_files_are_read_or_refused() {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::symlink;

    let context = rdd::Context::local(2).unwrap();
    assert_eq!(context.text_file("/proc/self/comm", 3).count(), Ok(1));
    let (pipe, _writer) = std::io::pipe().unwrap();
    let pipe = format!("/proc/self/fd/{}", pipe.as_raw_fd());
    for (target, expected) in [
        (&*pipe, "not a regular file"),
        ("/dev/zero", "not a regular file"),
        (".", "cycle"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("a"), "line\n").unwrap();
        symlink(target, directory.path().join("special")).unwrap();
        for name in ["", "*", "special"] {
            let error = context.text_file(directory.path().join(name), 2).count();
            let error = error.unwrap_err().to_string();
            assert!(
                error.contains(expected) && error.contains("special"),
                "{error}"
            );
        }
    }
}
