//! Tests the options of the derive, and what a checkpoint allows a type to change.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use rdd::{Context, Date, Directory, JobError, Label, ReadOptions, Row, Text};

use crate::datasets::{assert_fails, numbered_files};

fn cents(text: &str) -> Result<u32, std::num::ParseIntError> {
    text.trim_start_matches('$').replace('.', "").parse()
}

fn one() -> u8 {
    1
}

#[derive(Clone, Debug, PartialEq, Row)]
#[row(rename_all = "SCREAMING-KEBAB-CASE")]
enum Channel {
    InShop,
    #[row(alias = "www")]
    Online,
}

#[derive(Clone, Debug, PartialEq, Row)]
#[row(rename_all = "camelCase")]
struct Sale {
    #[row(parse = cents)]
    unit_price: u32,
    #[row(default = one)]
    count: u8,
    #[row(default)]
    is_gift: bool,
    sales_channel: Channel,
}

#[test]
fn names_defaults_and_parsers_apply_in_csv_and_json() {
    let context = Context::local(1).unwrap();
    let options = ReadOptions::default().may_be_absent(["isGift"]);
    let expected = [
        Sale {
            unit_price: 1250,
            count: 1,
            is_gift: false,
            sales_channel: Channel::InShop,
        },
        Sale {
            unit_price: 99,
            count: 3,
            is_gift: false,
            sales_channel: Channel::Online,
        },
    ];
    let csv = numbered_files(&["Unit Price,count,sales_channel\n$12.50,,IN-SHOP\n0.99,3,www\n"]);
    let sales = context.read_csv_with::<Sale>(csv.path(), &Default::default(), &options);
    assert_eq!(sales.unwrap().collect().unwrap(), expected);
    assert_fails(context.read_csv::<Sale>(csv.path()), "no column isGift");

    let json = numbered_files(&[r#"{"unitPrice":"$12.50","salesChannel":"in_shop"}
        {"count":"3","unit_price":0.99,"salesChannel":"ONLINE"}"#]);
    let sales = context
        .read_json_lines_with::<Sale>(json.path(), &options)
        .unwrap();
    assert_eq!(sales.collect().unwrap(), expected);

    let saved = json.path().join("saved");
    sales.save_as_json_lines(&saved).unwrap();
    let first = context.text_file(&saved, 1).first().unwrap().unwrap();
    assert_eq!(
        first,
        r#"{"unitPrice":1250,"count":1,"isGift":false,"salesChannel":"IN-SHOP"}"#
    );
}

#[test]
fn json_keeps_enums_with_data_and_recursive_types() {
    #[derive(Clone, Debug, PartialEq, Row)]
    enum Term<T> {
        Empty,
        Leaf(T),
        Pair(Box<Term<T>>, Box<Term<T>>),
        Call { name: Text, arguments: Vec<Term<T>> },
    }
    let pair = Term::Pair(Term::Leaf(-1i8).into(), Term::Empty.into());
    let rows = [Term::Call {
        name: "a \"long\" name\n".into(),
        arguments: vec![pair],
    }];
    let context = Context::local(1).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("terms");
    context
        .parallelize(rows.clone(), 1)
        .save_as_json_lines(&path)
        .unwrap();
    let text =
        r#"{"Call":{"name":"a \"long\" name\n","arguments":[{"Pair":[{"Leaf":-1},"Empty"]}]}}"#;
    assert_eq!(context.text_file(&path, 1).collect().unwrap(), [text]);
    assert_eq!(
        context
            .read_json_lines::<Term<i8>>(&path)
            .unwrap()
            .collect()
            .unwrap(),
        rows
    );
    assert_eq!(
        restored::<_, Term<i64>>(rows[0].clone()).map(|it| format!("{it:?}")),
        Ok(format!("{:?}", rows[0]))
    );

    let deep = numbered_files(&[&r#"{"Pair":["#.repeat(100_000)]);
    assert_fails(
        context
            .read_json_lines::<Term<i8>>(deep.path())
            .unwrap()
            .count(),
        "nested",
    );
}

fn restored<Old: Row, New: Row>(row: Old) -> Result<New, JobError> {
    let directory = tempfile::tempdir().unwrap();
    let storage = Arc::new(Directory::new(directory.path()).unwrap());
    let context = Context::local(1).unwrap();
    context
        .parallelize([row], 1)
        .checkpoint(storage.clone(), "rows")?;
    Ok(context
        .restore::<New>(storage, "rows")?
        .collect()?
        .remove(0))
}

#[test]
fn a_checkpoint_follows_the_schema_and_not_the_path() {
    #[derive(Clone, Row)]
    struct Old {
        town: String,
        day: i32,
    }
    #[derive(Clone, Debug, PartialEq, Row)]
    struct Moved<D> {
        day: D,
        #[row(alias = "town")]
        city: Label,
        note: Option<Text>,
    }
    let old = Old {
        town: "Bonn".into(),
        day: 20_170_301,
    };
    let expected = Moved {
        day: Some(20_170_301i64),
        city: "Bonn".into(),
        note: None,
    };
    assert_eq!(restored(old.clone()), Ok(expected));
    assert_fails(restored::<_, Moved<Date>>(old), "column day");
    assert_fails(restored::<_, BTreeSet<u8>>(vec![1u8, 1]), "repeated");
    assert_fails(restored::<_, u8>(256u32), "not a valid u8");
    assert_fails(restored::<_, f32>(0.1f64), "Float32");
}

/// Writes a block as release 0.1.3 did.
fn released_block(magic: &[u8; 4], count: u64, payload: &[u8]) -> Vec<u8> {
    let header = [
        &magic[..],
        &count.to_le_bytes(),
        &(payload.len() as u64).to_le_bytes(),
        &[0; 8],
    ];
    let mut block = [&header.concat(), payload].concat();
    let digest = rdd::internal::block::digest(&block);
    block[20..28].copy_from_slice(&digest.to_le_bytes());
    block
}

fn restored_from_serde<Old, New: Row + Debug>(row: Old) -> Result<Vec<New>, JobError>
where
    Old: serde::Serialize + serde::de::DeserializeOwned,
{
    use rdd::Storage;
    let directory = tempfile::tempdir().unwrap();
    let storage = Arc::new(Directory::new(directory.path()).unwrap());
    let part = released_block(
        b"RDB3",
        1,
        &schema_codec::to_canonical_bytes(&[row]).unwrap(),
    );
    let digest = rdd::internal::block::digest(&part);
    storage
        .write(&format!("rows/part-00000-{digest:016x}"), &part)
        .unwrap();
    let manifest = postcard::to_vec(&("old::Sale", vec![digest])).unwrap();
    storage
        .write("rows/manifest", &released_block(b"RDB1", 1, &manifest))
        .unwrap();
    Context::local(1)
        .unwrap()
        .restore::<New>(storage, "rows")?
        .collect()
}

#[test]
fn a_serde_struct_of_an_earlier_release_can_adopt_the_derive() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Old<D> {
        day: D,
        host: std::net::IpAddr,
        note: Option<Option<u8>>,
    }
    #[derive(Clone, Debug, PartialEq, Row)]
    struct New {
        day: Date,
        host: std::net::IpAddr,
        note: Option<Option<u8>>,
    }
    let host = "10.0.0.1".parse().unwrap();
    let note = Some(None);
    let day = chrono::NaiveDate::from_ymd_opt(2017, 3, 1).unwrap();
    let expected = New {
        day: Date::new(2017, 3, 1),
        host,
        note,
    };
    assert_eq!(
        restored_from_serde(Old { day, host, note }),
        Ok(vec![expected])
    );
    assert_fails(
        restored_from_serde::<_, New>(Old {
            day: 20_170_301,
            host,
            note,
        }),
        "column day",
    );
}
