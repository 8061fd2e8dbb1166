//! Tests reading and writing CSV, including dialects, splits and bad rows.
#![cfg(feature = "threads")]

use std::collections::BTreeMap;

use rdd::{BadRows, Context, CsvFormat, ReadOptions, Row};

use crate::datasets::{Sale, assert_fails, numbered_files, sale};

fn read_with<T: Row>(
    files: &[impl AsRef<[u8]>],
    format: &CsvFormat,
    partitions: usize,
) -> Result<Vec<T>, String> {
    let (context, directory) = (Context::local(1).unwrap(), numbered_files(files));
    let options = ReadOptions::default().partitions(partitions);
    let rows = context.read_csv_with(&directory, format, &options);
    let rows = rows.map_err(|error| error.to_string())?;
    rows.collect().map_err(|error| error.to_string())
}

fn read<T: Row>(files: &[&str]) -> Result<Vec<T>, String> {
    read_with(files, &CsvFormat::default(), 3)
}

fn save_to_string<T: Row>(rows: Vec<T>, format: &CsvFormat) -> Result<String, rdd::JobError> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("out");
    Context::local(1)
        .unwrap()
        .parallelize(rows, 1)
        .save_as_csv_with(&path, format)?;
    Ok(std::fs::read_to_string(path.join("part-00000.csv")).unwrap())
}

#[test]
fn columns_are_found_by_name_in_ordinary_files() {
    let files = [
        "town,cents\nKöln,5\n",
        "cents,id,town\n5,1,Köln",
        "\u{feff}town;cents\r\nKöln;5\r\n;\r\n",
        "\n,\n Town ,CENTS\n\n  \nKöln, 5 \n",
        "\"town\"\t\"cents\"\n\"Köln\"\t\"5\"\r",
        "cents, \"note\", town\n5, \"a, b\", Köln\n",
        "sep=|\ntown|cents||\nKöln|5.0||\n",
        "a, b, c, d;town;cents\n5\" disk;Köln;5\n",
    ];
    assert_eq!(read(&files), Ok(vec![sale("Köln", 5); files.len()]));
    let utf16: Vec<u8> = files[2].encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(
        read_with(&[utf16], &CsvFormat::default(), 9),
        Ok(vec![sale("Köln", 5)])
    );
    assert_eq!(read::<Sale>(&["", "\n", "town,cents"]), Ok(vec![]));
    let format = CsvFormat::default()
        .header(false)
        .skip_lines(1)
        .quote(None)
        .delimiter(b':');
    assert_eq!(
        read_with(&["title\n\"a:1\nb:2"], &format, 9),
        Ok(vec![sale("\"a", 1), sale("b", 2)])
    );
}

#[test]
fn aliases_and_maps_are_honoured() {
    #[derive(Clone, Debug, PartialEq, rdd::Row)]
    struct Strict {
        #[row(alias = "city")]
        town: String,
        #[row(default)]
        cents: u8,
    }
    assert_eq!(
        read(&["city,cents\nBonn,0\n"]),
        Ok(vec![Strict {
            town: "Bonn".into(),
            cents: 0
        }])
    );
    assert_fails(read::<Strict>(&["town,city,cents\n1,2,3\n"]), "two columns");
    assert_eq!(
        read(&["a\n1\n"]),
        Ok(vec![BTreeMap::from([("a".to_owned(), 1)])])
    );
    assert_eq!(read(&["a\n1\n\n2\n"]), Ok(vec![Some(1), None, Some(2)]));
    assert_fails(
        read::<(u8, u8)>(&["", "a,b\n1,2\n", "b,a\n2,1\n"]),
        "header differs",
    );
}

#[test]
fn bad_rows_are_reported_or_counted_once() {
    let context = Context::local(2).unwrap();
    let good = "\"a\nb\",1\n".repeat(100);
    for (row, message) in [
        (&b"x,1.5\n"[..], "column cents: \"1.5\" is not a valid i64"),
        (b"x,\n", "column cents: there is no value"),
        (b"x\n", "1 cells instead of 2"),
        (b"x,1,2\n", "3 cells instead of 2"),
        (b"\"x\"y,1\n", "text follows a closing quote"),
        (b"K\xf6ln,1\n", "the text is not UTF-8"),
    ] {
        let files = [[b"town,cents\n", good.as_bytes(), row, good.as_bytes()].concat()];
        assert_fails(
            read_with::<Sale>(&files, &CsvFormat::default(), 5),
            &format!("00: line 202: {message}"),
        );
        let (bad, directory) = (BadRows::new(&context), numbered_files(&files));
        let options = ReadOptions::default().partitions(5).skip_bad_rows(&bad);
        let rows = context
            .read_csv_with::<Sale>(&directory, &CsvFormat::default(), &options)
            .unwrap();
        assert_eq!(
            (rows.count(), rows.count(), bad.count()),
            (Ok(200), Ok(200), 1)
        );
    }
}

#[test]
fn file_level_errors_are_not_skipped() {
    let context = Context::local(1).unwrap();
    let options = ReadOptions::default().skip_bad_rows(&BadRows::new(&context));
    for (text, message) in [
        ("cents,town\n1,\"a\n2,b\n", "line 2: a quote is not closed"),
        ("cents,town\n1,\"a\n2,\"b\n3,c\n", "line 2: text follows"),
        ("town,euros\na,1\n", "no column cents"),
        ("town,cents,cents\na,1,2\n", "two columns"),
        ("Sales\ncity,euros\na,1\n", "no column town"),
        ("town,cents,x\ra,1,\"\n\"\r", "CR alone"),
        (
            "town,cents\nLlanfairpwllgwyngyllgogerychwyrndrobwll,1\n",
            "max_row_bytes",
        ),
    ] {
        let (directory, format) = (
            numbered_files(&[text]),
            CsvFormat::default().max_row_bytes(30),
        );
        match context.read_csv_with::<Sale>(&directory, &format, &options) {
            Ok(rows) => assert_fails(rows.count(), message),
            refused => assert_fails(refused, message),
        }
    }
}

/// The quoted cells resemble rows, or start and end with separators. A task therefore cannot tell
/// from nearby text whether its split starts inside quotes.
#[test]
fn splits_agree_with_the_rows_that_were_written() {
    let alphabets: [&[&str]; 4] = [
        &["\n"],
        &[",", "\n"],
        &["1,2\n"],
        &["\"", ",", "\r\n", "ä", "text"],
    ];
    for seed in 0..test_support::sized(8, 40) {
        let mut random = fastrand::Rng::with_seed(seed as u64);
        let alphabet = alphabets[seed % 4];
        let mut cell = || -> String {
            let length = if random.u8(..40) == 0 {
                1500
            } else {
                random.usize(..4)
            };
            (0..length)
                .map(|_| *random.choice(alphabet).unwrap())
                .collect()
        };
        let rows: Vec<_> = (0..100).map(|_| (cell(), cell())).collect();
        let quoted = |cell: &str| format!("\"{}\"", cell.replace('"', "\"\""));
        let lines: Vec<_> = rows
            .iter()
            .map(|(a, b)| format!("{},{}", quoted(a), quoted(b)))
            .collect();
        let mut text = format!("a,b\n{}", lines.join(["\n", "\r\n"][seed / 4 % 2])).into_bytes();
        let read =
            |text: &[u8], partitions| read_with(&[text], &CsvFormat::default(), partitions).ok();
        assert!(read(&text, 9 + seed) == Some(rows), "seed {seed}");
        for _ in 0..2 {
            text.insert(random.usize(4..text.len()), b'"');
            assert!(
                read(&text, 2 + seed) == read(&text, 1),
                "seed {seed}, damaged"
            );
        }
    }
}

#[test]
fn unclosed_quote_is_detected_with_any_split_count() {
    let rows = (1..=1000).map(|n| format!("{n},{}note\n", if n == 10 { "\"" } else { "" }));
    let (files, format) = (
        [rows.collect::<String>()],
        CsvFormat::default().header(false),
    );
    for partitions in [1, 2, 30] {
        assert_fails(
            read_with::<(u32, String)>(&files, &format, partitions),
            "line 10: a quote",
        );
    }
}

#[test]
fn saved_csv_follows_rfc_4180() {
    let format = CsvFormat::default();
    let rows = vec![(0.1, sale("a,\"b\"\n", -1)), (f64::INFINITY, sale("", 2))];
    assert_eq!(
        save_to_string(rows, &format).unwrap(),
        "_c0,town,cents\n0.1,\"a,\"\"b\"\"\n\",-1\ninf,\"\",2\n"
    );
    assert_eq!(
        save_to_string::<Sale>(vec![], &format).unwrap(),
        "town,cents\n"
    );
    assert_fails(
        save_to_string(vec![vec![1], vec![1, 2]], &format),
        "have different columns",
    );
    assert_fails(
        save_to_string(vec![BTreeMap::from([(1, 0)]), [(2, 0)].into()], &format),
        "have different columns",
    );
    assert_fails(
        save_to_string(vec![(1, vec![2])], &format),
        "no cell of CSV",
    );
    assert_fails(
        save_to_string(vec![1], &format.clone().skip_lines(1)),
        "for reading",
    );
    assert_fails(
        save_to_string(vec![1], &format.clone().delimiter(b'"')),
        "different",
    );
    assert_fails(
        save_to_string(vec![Some(String::new())], &format),
        "CsvFormat::null",
    );
    for format in [format.clone(), format.clone().null("NA")] {
        assert_fails(
            save_to_string(vec![(1, Some(None::<u8>))], &format),
            "Option::flatten",
        );
    }
    for text in ["a;b", "\u{feff}a"] {
        let (format, rows) = (format.clone().header(false), vec![vec![text.to_owned()]; 2]);
        let file = save_to_string(rows.clone(), &format).unwrap();
        assert_eq!(read_with(&[file], &format, 2), Ok(rows));
    }
    let (format, rows) = (
        format.null("NA"),
        vec![None, Some("NA".to_owned()), Some(String::new())],
    );
    assert_eq!(
        read_with(
            &[save_to_string(rows.clone(), &format).unwrap()],
            &format,
            2
        ),
        Ok(rows)
    );
}

#[test]
fn null_marker_is_rejected_for_required_field() {
    let format = CsvFormat::default().null("-9");
    let read = |row| read_with(&[format!("town,cents,other\n{row}")], &format, 1);
    assert_eq!(read("\"-9\",1,-9"), Ok(vec![sale("-9", 1)]));
    assert_fails(read("a,-9,"), "column cents: there is no value");
    assert_fails(read("-9,1,"), "column town: there is no value");
}

#[test]
fn empty_text_and_null_stay_apart() {
    let (empty, text) = (Some(String::new()), "_c0,_c1\n,1\n\"\",\n");
    let rows = vec![(None, Some(1u8)), (empty.clone(), None)];
    assert_eq!(
        save_to_string(rows.clone(), &CsvFormat::default()).unwrap(),
        text
    );
    assert_eq!(read(&[text]), Ok(rows));
    // Python's QUOTE_ALL. An address is parsed from text, but cannot be empty.
    let text = format!("a,b,c\n{}", "\"\",\"\",\"\"\n".repeat(9));
    let row = (None::<u8>, empty, None::<std::net::Ipv4Addr>);
    assert_eq!(read(&[&text]), Ok(vec![row; 9]));
    // Python and our earlier releases write a single null like this.
    assert_eq!(read(&["a\n\"\"\n"]), Ok(vec![None::<String>]));
}

#[cfg(feature = "parquet")]
#[test]
fn decimals_keep_all_digits() {
    let rows = read::<(rust_decimal::Decimal,)>(&["price\n12345678901234567.890\n"]);
    assert_eq!(rows.unwrap()[0].0.to_string(), "12345678901234567.890");
}

#[test]
fn backslash_escapes_are_read_and_written_as_in_spark() {
    let format = CsvFormat::default().escape(b'\\');
    let lines = [
        r#""say \"hi\"",1"#,
        r#""a,\\",2"#,
        r"C:\\x,3",
        "\"\\\"\n\",4\n",
    ];
    let text = format!("town,cents\n{}", lines.join("\n").repeat(40));
    let towns = ["say \"hi\"", "a,\\", r"C:\\x", "\"\n"]
        .into_iter()
        .zip(1..);
    let rows = Vec::from_iter(towns.cycle().take(160).map(|(town, n)| sale(town, n)));
    assert_eq!(save_to_string(rows.clone(), &format).unwrap(), text);
    assert_eq!(read_with(&[&text], &format, 7), Ok(rows));
    assert_fails(read::<Sale>(&[&text[..26]]), "CsvFormat::escape");
    assert_eq!(
        read_with(&["town,cents\n\"\\ä\"\"\\b\",1"], &format, 1),
        Ok(vec![sale("\\ä\"\\b", 1)])
    );
    assert_fails(
        save_to_string(vec![1], &format.quote(None)),
        "needs a quote",
    );
}

#[test]
fn header_is_found_below_titles_but_not_below_data() {
    #[derive(Clone, Debug, PartialEq, rdd::Row)]
    struct Place {
        town: String,
        note: Option<String>,
    }
    let files = [
        "Sales\ntown,cents\nBonn,5",
        "\u{feff}Sales, by town;\r\n;\r\nTown;all\r\ncents;town\r\n5;Bonn\r\n",
        "\"Best\" towns\n# exported 2024\n\ntown\tcents\nBonn\t5\n",
    ];
    assert_eq!(read(&files), Ok(vec![sale("Bonn", 5); 3]));
    assert_fails(
        read::<Sale>(&["Sales\nBonn,5\ntown,cents\nulm,1\n"]),
        "line 2: this row is above the header",
    );
    assert_fails(read::<Sale>(&["a,b\nx,y\ntown,z\n"]), "no column");
    let towns = |text| {
        let directory = numbered_files(&[text]);
        let options = ReadOptions::default().may_be_absent(["note"]);
        let context = Context::local(1).unwrap();
        let places = context.read_csv_with::<Place>(&directory, &CsvFormat::default(), &options);
        places.unwrap().map(|place| place.town).collect().unwrap()
    };
    assert_eq!(towns("Places\nid,town\n1,Bonn\n"), ["Bonn"]);
    assert_eq!(towns("town,x\ntown,note\nBonn,1\n"), ["town", "Bonn"]);
}

#[test]
fn formulas_are_escaped_and_numbers_are_not() {
    let texts = ["=1+1", "@SUM(A1)", "\t+1", "-1-1", "-0.50", "a=b", "a;=1"];
    let rows = texts.map(|text| BTreeMap::from([("=A1".to_owned(), text.to_owned())]));
    assert_eq!(
        save_to_string(rows.to_vec(), &CsvFormat::default().escape_formulas(true)).unwrap(),
        "\"'=A1\"\n\"'=1+1\"\n\"'@SUM(A1)\"\n\"'\t+1\"\n\"'-1-1\"\n-0.50\na=b\n\"a;=1\"\n"
    );
}

/// There are more rows than the map side samples, and one key is heavy.
#[test]
fn rows_reach_a_shuffle_once_with_or_without_a_cache() {
    let context = Context::local(1).unwrap();
    for keys in [9, 40_000] {
        let key = |n: u32| if n.is_multiple_of(3) { 0 } else { n % keys };
        let text = String::from_iter((0..36_000).map(|n| format!("{}\n", key(n))));
        let directory = numbered_files(&[format!("key\n{text}")]);
        let calls = context.counter();
        let rows = context.read_csv::<String>(&directory).unwrap();
        let rows = rows.with(&calls).map(|calls, row| {
            calls.add(1);
            row
        });
        let counts = rows.count_by_value().unwrap();
        assert_eq!((counts["0"], counts.values().sum()), (12_000, 36_000u64));
        let cached = rows.cache();
        assert_eq!(cached.count(), Ok(36_000));
        assert_eq!(cached.count_by_value(), Ok(counts));
        assert_eq!(calls.value(), 2 * 36_000);
    }
}

#[test]
fn escapes_of_spark_are_not_read_as_text() {
    let (context, directory) = (Context::local(1).unwrap(), tempfile::tempdir().unwrap());
    let options = ReadOptions::default().skip_bad_rows(&BadRows::new(&context));
    let read = |name, rows, format: &CsvFormat| {
        let path = directory.path().join(name);
        std::fs::write(&path, format!("town,cents\n{rows}")).unwrap();
        context
            .read_csv_with::<Sale>(path, format, &options)
            .unwrap()
            .collect()
    };
    let part = "part-00000-0f8fad5b-d9cb-469f-a165-70867728950e-c000.csv";
    let (plain, row) = (CsvFormat::default(), r#""a,\\b",1"#);
    assert_fails(read(part, row, &plain), "line 2: this row seems");
    assert_fails(read("a.csv", r#""a\"b",1"#, &plain), "CsvFormat::escape");
    assert_eq!(read("a.csv", row, &plain), Ok(vec![sale(r"a,\\b", 1)]));
    for (escape, town) in [(b'\\', r"a,\b"), (b'"', r"a,\\b")] {
        assert_eq!(
            read(part, row, &plain.clone().escape(escape)),
            Ok(vec![sale(town, 1)])
        );
    }
}

#[test]
fn header_of_an_appended_export_is_no_row() {
    let export = "\u{feff}\"a\",b\r\nx,y\r\n";
    assert_eq!(read(&[&export.repeat(9)]), Ok(vec![('x', 'y'); 9]));
    assert_fails(
        read::<(String, String)>(&["a,b\nx,y\n\u{feff}b,a\ny,x\n"]),
        "line 3: a file with other columns",
    );
}

#[test]
fn integers_may_have_the_form_of_exact_floats() {
    assert_eq!(
        read(&["n\n1e+05\n-1.2e+07\n3.0\n"]),
        Ok(vec![100_000, -12_000_000, 3])
    );
    for cell in ["1.23457E+15", "1.000", "1e-1", "e5", "1e19"] {
        assert_fails(read::<i64>(&[&format!("n\n{cell}")]), "not a valid i64");
    }
}
