//! The messages with which Linux appends and writes cached pages back.

use std::fs;

use crate::client::Field::{Long, Word};
use crate::client::{Client, u32_at};

const RDWR: u32 = 2;
const APPEND: u32 = 0o2000;
const DSYNC: u32 = 0o10_000;
/// Linux 6.1 sets `O_LARGEFILE` in the `Tlopen` for a program's `open`, and 6.12 does not.
const LARGEFILE: u32 = 0o100_000;

/// Opens a file with `text` once for each of `flags`.
fn open_file_with_flags<const N: usize>(text: &str, flags: [u32; N]) -> (Client, [u32; N]) {
    let mut client = Client::new();
    fs::write(client.path("file"), text).unwrap();
    let fids = flags.map(|flags| {
        let fid = client.fid("file");
        client.lopen(fid, flags).unwrap();
        fid
    });
    (client, fids)
}

fn content(client: &Client) -> String {
    fs::read_to_string(client.path("file")).unwrap()
}

#[test]
fn an_append_follows_data_that_the_host_has_added() {
    for flags in [RDWR | APPEND, RDWR | APPEND | LARGEFILE] {
        let (mut client, [fid]) = open_file_with_flags("", [flags]);
        fs::write(client.path("file"), "host ").unwrap();
        client.read(fid, 0, 4096).unwrap();
        client.write(fid, 0, b"guest").unwrap();
        assert_eq!(content(&client), "host guest", "{flags:o}");
    }
}

#[test]
fn only_an_appending_fid_bypasses_the_cache() {
    for (flags, bypasses) in [(RDWR, false), (RDWR | APPEND, true)] {
        let (mut client, []) = open_file_with_flags("", []);
        let fid = client.fid("file");
        let version = u32_at(&client.lopen(fid, flags).unwrap(), 1);
        assert_eq!(version == 0, bypasses);
    }
}

#[test]
fn append_offset_from_caching_guest_is_used_only_for_cached_writes() {
    for (flags, expected) in [
        (0, "oldnew"),
        (DSYNC, "oldoldnew"),
        (LARGEFILE, "oldoldnew"),
    ] {
        let (mut client, []) = open_file_with_flags("old", []);
        client.server = client.server.with_caching_guest();
        client.server.restore(client.server.state()).unwrap();
        let fid = client.fid("file");
        let version = u32_at(&client.lopen(fid, RDWR | APPEND | flags).unwrap(), 1);
        assert_eq!(version == 0, flags == DSYNC);
        client.write(fid, 0, b"oldnew").unwrap();
        assert_eq!(content(&client), expected, "{flags:o}");
    }
}

#[test]
fn append_of_a_32_bit_program_on_linux_6_1_goes_to_the_end() {
    let (mut client, [_]) = open_file_with_flags("old", [LARGEFILE]);
    client.server = client.server.with_caching_guest();
    let fid = client.fid("file");
    client.lopen(fid, RDWR | APPEND).unwrap();
    client.write(fid, 0, b"new").unwrap();
    assert_eq!(content(&client), "oldnew");
}

#[test]
fn write_back_through_an_appending_fid_stays_in_place_after_a_restore() {
    let (mut client, [fid]) = open_file_with_flags("old", [RDWR | APPEND]);
    client.read(fid, 0, 4096).unwrap();
    client.write(fid, 0, b"Old").unwrap();
    client.server.restore(client.server.state()).unwrap();
    client.write(fid, 0, b"OLD").unwrap();
    client.write(fid, 3, b"new").unwrap();
    assert_eq!(content(&client), "OLDnew");
}

#[test]
fn stale_page_write_back_preserves_newer_write_but_fresh_page_overwrites_it() {
    let (mut client, [program, pages]) = open_file_with_flags("...", [RDWR | LARGEFILE, RDWR]);
    client.write(program, 1, b"B").unwrap();
    client.write(pages, 0, b"A.C").unwrap();
    assert_eq!(content(&client), "ABC");
    client.write(program, 1, b"D").unwrap();
    client.read(program, 0, 4096).unwrap();
    client.write(pages, 0, b"AEC").unwrap();
    assert_eq!(content(&client), "AEC");
    assert!(client.write(pages, u64::MAX - 4095, &[0; 5000]).is_err());
}

#[test]
fn stat_reports_the_size_to_a_caching_writer_only_if_the_host_has_changed_it() {
    let (mut client, [fid]) = open_file_with_flags("old", [RDWR]);
    let has_size = |client: &mut Client| {
        let reply = client.call(24, &[Word(fid), Long(0x3fff)]).unwrap();
        u32_at(&reply, 0) & 0x200 != 0
    };
    assert!(has_size(&mut client));
    client.write(fid, 3, b"new").unwrap();
    assert!(!has_size(&mut client));
    fs::write(client.path("file"), "host").unwrap();
    let second = client.fid("file");
    client.lopen(second, 0).unwrap();
    assert!(has_size(&mut client));
}
