//! Input and output: directories, patterns, CSV, Parquet and objects.
#![cfg(feature = "threads")]

mod json;
mod large_lines;

#[cfg(feature = "csv")]
mod csv {
    use std::path::PathBuf;
    use std::sync::Arc;

    use rdd::arrow_array::RecordBatch;
    use rdd::arrow_array::cast::AsArray;
    use rdd::arrow_array::types::Int64Type;
    use rdd::arrow_csv::ReaderBuilder;
    use rdd::arrow_schema::{DataType, Field, Schema};
    use rdd::{Context, Rdd};

    fn towns(context: &Context, paths: Vec<PathBuf>) -> Rdd<(String, i64)> {
        let fields = vec![
            Field::new("town", DataType::Utf8, false),
            Field::new("people", DataType::Int64, false),
        ];
        let schema = Arc::new(Schema::new(fields));
        let rows = |batch: &RecordBatch| {
            let towns = batch.column(0).as_string::<i32>();
            let people = batch.column(1).as_primitive::<Int64Type>();
            let rows = towns.iter().zip(people.values());
            rows.map(|(town, n)| (town.unwrap_or_default().to_owned(), *n))
                .collect()
        };
        let reader = move || ReaderBuilder::new(schema.clone()).with_header(true);
        context.csv_files(paths, reader, rows)
    }

    #[test]
    fn csv_partitions_by_file_and_keeps_quoted_newlines() {
        let dir = tempfile::tempdir().expect("a directory");
        let paths = ["a", "b"].map(|name| dir.path().join(name)).to_vec();
        std::fs::write(&paths[0], "town,people\n\"Two,\nlines\",7\nOne,5\n").expect("written");
        std::fs::write(&paths[1], "town,people\nOne,6\n").expect("written");
        let context = Context::local(2).expect("a directory");
        let towns = towns(&context, paths);
        assert_eq!(towns.num_partitions(), 2);
        let people = towns.reduce_by_key(2, |a, b| a + b).collect_as_map();
        let people = people.expect("runs");
        assert_eq!((people["Two,\nlines"], people["One"]), (7, 11));
    }

    #[test]
    fn csv_paths_may_be_patterns_but_not_devices() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["a.csv", "b.csv", "c.txt"] {
            std::fs::write(directory.path().join(name), "town,people\nOne,6\n").unwrap();
        }
        let context = Context::local(2).unwrap();
        let count = |name| towns(&context, vec![directory.path().join(name)]).count();
        assert_eq!((count("*.csv"), count("")), (Ok(2), Ok(3)));
        assert!(count("*.tsv").is_err() && count("/dev/null").is_err());
    }

    /// Reads `files` with a schema of two string columns, `a` and `b`. Returns the concatenated
    /// cells of the first column that Arrow yields.
    fn read(files: &[&str], dialect: fn(ReaderBuilder) -> ReaderBuilder) -> Result<String, String> {
        let directory = crate::datasets::numbered_files(files);
        let fields = ["a", "b"].map(|name| Field::new(name, DataType::Utf8, false));
        let schema = Arc::new(Schema::new(fields.to_vec()));
        let reader = move || dialect(ReaderBuilder::new(schema.clone()).with_header(true));
        let rows = Context::local(1)
            .unwrap()
            .csv_files([&directory], reader, |batch| {
                batch
                    .column(0)
                    .as_string::<i32>()
                    .iter()
                    .flatten()
                    .map(str::to_owned)
                    .collect()
            });
        rows.collect()
            .map(|cells| cells.concat())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn unbalanced_quotes_are_rejected_in_any_dialect() {
        for text in ["a,b\n1,\"x\n2,y\n", "a,b\n1,\"x\n2,\"y\n3,z\n"] {
            assert!(read(&[text], |plain| plain).unwrap_err().contains("line 2"));
        }
        let dialect = |builder: ReaderBuilder| {
            builder
                .with_delimiter(b';')
                .with_quote(b'/')
                .with_escape(b'!')
                .with_comment(b'#')
                .with_terminator(b'~')
        };
        assert!(
            read(&["a;b~#note~1;2~"], dialect)
                .unwrap_err()
                .contains("comments")
        );
        assert_eq!(
            read(&["a,b\n#,\"\n1,2\n"], |plain| plain.with_comment(b'#')).unwrap(),
            "1"
        );
        assert_eq!(read(&["a;b~1;\"~2;/~!/x/~"], dialect).unwrap(), "12");
        assert!(
            read(&["a;b~1;/x!/~2;y~"], dialect)
                .unwrap_err()
                .contains("not closed")
        );
    }

    #[test]
    fn columns_may_be_renamed_but_not_moved() {
        assert_eq!(
            read(&["x,y\n1,2\n", "X,z\r\n3,4\r\n"], |plain| plain).unwrap(),
            "13"
        );
        assert_eq!(
            read(&["a,b\n1,2\n"], |all| all.with_projection(vec![1, 0])).unwrap(),
            "2"
        );
        for files in [&["B,A\n1,2\n"][..], &["x,y\n1,2\n", "y,x\n3,4\n"]] {
            assert!(
                read(files, |plain| plain)
                    .unwrap_err()
                    .contains("is not column 1")
            );
        }
    }

    #[test]
    fn invalid_row_reports_file_and_line() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("bad.csv");
        std::fs::write(&path, "town,people\nOne,many\n").expect("written");
        let context = Context::local(2).expect("a directory");
        let error = towns(&context, vec![path]).count().expect_err("no number");
        let error = error.to_string();
        assert!(
            error.contains("bad.csv") && error.contains("many"),
            "{error}"
        );
    }
}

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
            let lines = context.text_object(&objects, "text", splits).collect();
            assert_eq!(
                lines.expect("runs"),
                TEXT.lines().collect::<Vec<_>>(),
                "{splits} splits"
            );
        }
        let error = context.text_object(&objects, "other", 2).count();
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
                    .save_as_text_objects(&objects, "out/köln")
            };
            save().unwrap();
            assert!(save().unwrap_err().to_string().contains("exists"));
            assert_eq!(objects.read("out/köln/_SUCCESS").unwrap(), b"");
            let read = |name| context.text_object(&objects, name, 2).collect();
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

#[cfg(feature = "parquet")]
mod parquet {
    use std::fs::File;
    use std::path::Path;
    use std::sync::Arc;

    use rdd::Context;
    use rdd::arrow_array::cast::AsArray;
    use rdd::arrow_array::types::UInt64Type;
    use rdd::arrow_array::{ArrayRef, RecordBatch, StringArray, UInt64Array};
    use rdd::parquet::arrow::ArrowWriter;
    use rdd::parquet::basic::{Compression, ZstdLevel};
    use rdd::parquet::file::properties::WriterProperties;

    /// Writes `rows` rows, 1,000 per row group. Each row holds a number and its decimal string.
    fn write(path: &Path, rows: u64) {
        let numbers: ArrayRef = Arc::new(UInt64Array::from_iter_values(0..rows));
        let texts = (0..rows).map(|n| n.to_string());
        let texts: ArrayRef = Arc::new(StringArray::from_iter_values(texts));
        let batch = RecordBatch::try_from_iter([("number", numbers), ("text", texts)]);
        let batch = batch.expect("two columns");
        let properties = WriterProperties::builder()
            .set_max_row_group_row_count(Some(1_000))
            .build();
        let file = File::create(path).expect("created");
        let writer = ArrowWriter::try_new(file, batch.schema(), Some(properties));
        let mut writer = writer.expect("a writer");
        writer.write(&batch).expect("written");
        writer.close().expect("closed");
    }

    fn numbers(batch: &RecordBatch) -> Vec<u64> {
        assert_eq!(batch.num_columns(), 1, "only what was asked for is read");
        batch
            .column(0)
            .as_primitive::<UInt64Type>()
            .values()
            .to_vec()
    }

    #[test]
    fn saved_parquet_is_read_back() {
        use rdd::arrow_schema::{DataType, Field, Schema};

        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        let schema = |kind| Arc::new(Schema::new(vec![Field::new("n", kind, false)]));
        let columns = |rows: &[u64]| vec![Arc::new(UInt64Array::from(rows.to_vec())) as ArrayRef];
        let context = Context::local(2).unwrap();
        // The last partition is empty.
        let rows = context.parallelize(0..9_000u64, 3).filter(|n| *n < 5_000);
        let read = |name| {
            context
                .parquet_files([path(name)], &[], numbers)
                .unwrap()
                .collect()
        };
        rows.save_as_parquet(path("files"), schema(DataType::UInt64), columns)
            .unwrap();
        assert_eq!(read("files"), Ok((0..5_000).collect()));
        assert_eq!(read("files/*1.parquet"), Ok((3_000..5_000).collect()));
        let mismatch = rows.save_as_parquet(path("bad"), schema(DataType::Utf8), columns);
        assert!(mismatch.unwrap_err().to_string().contains("Utf8"));
        assert!(!path("bad").exists());
        rows.filter(|_| false)
            .save_as_parquet(path("empty"), schema(DataType::UInt64), columns)
            .unwrap();
        assert_eq!(read("empty"), Ok(vec![]));
        #[cfg(feature = "object-store")]
        {
            let objects =
                rdd::Objects::at(&format!("file://{}", directory.path().display())).unwrap();
            rows.save_as_parquet_objects(&objects, "objects", schema(DataType::UInt64), columns)
                .unwrap();
            assert_eq!(read("objects"), Ok((0..5_000).collect()));
        }
    }

    #[test]
    fn each_row_group_is_a_partition() {
        let dir = tempfile::tempdir().expect("a directory");
        let paths = ["a", "b"].map(|name| dir.path().join(name));
        write(&paths[0], 2_500);
        write(&paths[1], 10);
        let context = Context::local(2).expect("a directory");
        let rows = context.parquet_files(&paths, &["number"], numbers);
        let rows = rows.expect("metadata");
        assert_eq!(rows.num_partitions(), 4);
        let expected: Vec<u64> = (0..2_500).chain(0..10).collect();
        assert_eq!(rows.collect().expect("runs"), expected);
    }

    #[test]
    fn columns_follow_requested_order() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("columns");
        let column = |n: u64| -> ArrayRef { Arc::new(UInt64Array::from(vec![n])) };
        let columns = [("a", column(1)), ("x.y", column(2)), ("b", column(3))];
        let batch = RecordBatch::try_from_iter(columns).expect("three columns");
        // Use Zstandard compression, as Polars does by default.
        let properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(ZstdLevel::default()))
            .build();
        let file = File::create(&path).expect("created");
        let writer = ArrowWriter::try_new(file, batch.schema(), Some(properties));
        let mut writer = writer.expect("a writer");
        writer.write(&batch).expect("written");
        writer.close().expect("closed");
        let context = Context::local(1).expect("a directory");
        let read = |columns: &[&str]| {
            let values = |batch: &RecordBatch| {
                let columns = batch.columns().iter();
                columns
                    .map(|column| column.as_primitive::<UInt64Type>().value(0))
                    .collect()
            };
            let rows = context.parquet_files([&path], columns, values);
            rows.expect("metadata").collect().expect("runs")
        };
        assert_eq!(read(&["b", "a"]), [3, 1]);
        assert_eq!(read(&["x.y"]), [2]);
        assert_eq!(read(&["b", "x.y", "b"]), [3, 2, 3]);
        assert_eq!(read(&[]), [1, 2, 3]);
    }

    #[test]
    fn unreadable_source_is_reported() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("short");
        let context = Context::local(1).expect("a directory");
        let wrong = |columns: &[&str]| {
            let rows = context.parquet_files([&path], columns, numbers);
            rows.expect_err("wrong").to_string()
        };
        assert!(wrong(&[]).contains("short"), "absent");
        write(&path, 10);
        assert!(wrong(&["numbers"]).contains("no column numbers"));
        let rows = context.parquet_files([&path], &["number"], numbers);
        let rows = rows.expect("metadata");
        let bytes = std::fs::read(&path).expect("there");
        std::fs::write(&path, &bytes[..8]).expect("cut");
        let error = rows.collect().expect_err("cut").to_string();
        assert!(error.contains("short"), "{error}");
        assert!(wrong(&[]).contains("short"), "no metadata");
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
