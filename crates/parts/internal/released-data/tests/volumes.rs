//! Volumes of `shfs`. The digests are those of the output of `shfs list`, `check` and `get`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::File;

use shfs::{HostFile, Key, Store};

use crate::archive::unpack;
use crate::output::{assert_output, hexadecimal};

#[test]
fn flat_volume() {
    let mut store = open("f8814f3/data.tar.xz");
    assert_output(&list(&mut store), "first.txt", "d440eb11bf155a41");
    assert_output(&check(&mut store), INTACT, "141e75ddaef4ea8c");
    let numbers = store.find(Key::Name("numbers")).unwrap().unwrap();
    let numbers = String::from_utf8(store.read(&numbers).unwrap()).unwrap();
    assert_output(&numbers, "3000", "2e57c67a8bbe706a");
}

#[test]
fn volume_with_directories() {
    let mut store = open("d2886ffd/data.tar.xz");
    assert_output(&list(&mut store), "css/site.css", "740d9a4e2bb81988");
    assert_output(&check(&mut store), INTACT, "51673beb6c20b938");
}

const INTACT: &str = "as they were written";

fn open(archive: &str) -> Store<HostFile> {
    let data = unpack(archive, &["site.img"]);
    let image = File::open(data.path("site.img")).unwrap();
    Store::open(HostFile::new(image).unwrap()).unwrap()
}

/// Returns the files by their names, or by their digests if they have none.
fn files(store: &mut Store<HostFile>) -> BTreeMap<String, shfs::File> {
    let mut files = BTreeMap::new();
    let listing = store.list(|listed| {
        let name = match listed.key {
            Key::Name(name) => name.to_owned(),
            Key::Digest(digest) => hexadecimal(digest),
        };
        files.insert(name, listed.file);
        Ok(())
    });
    listing.unwrap();
    files
}

fn list(store: &mut Store<HostFile>) -> String {
    let mut listing = String::new();
    for (name, file) in files(store) {
        let digest = hexadecimal(&file.digest);
        writeln!(listing, "{:>12}  {digest}  {name}", file.length).unwrap();
    }
    listing
}

/// Reading a file compares it with its digest.
fn check(store: &mut Store<HostFile>) -> String {
    let files = files(store);
    for file in files.values() {
        store.read(file).unwrap();
    }
    format!("{} files, all {INTACT}\n", files.len())
}
