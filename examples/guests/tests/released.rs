//! Programs written for this name compile unchanged, also those that pass its errors on.

use std::path::{Path, PathBuf};

use anyhow::Result;
use guests::debian::{self, Files};
use guests::gdb::Server;
use guests::initramfs::{Addressing, RamDisk, build, of_folders};
use guests::scripted::Scripted;
use guests::{Flavour, Net, Packed, ext4, host, size};

#[test]
fn released_signatures_are_unchanged() {
    // Only the signatures are checked here; `linux-guests` tests the behaviour.
    let _: fn(Flavour, Option<Net>) -> Result<Files> = debian::obtain;
    let _: fn(Option<Net>) -> Result<Files> = host::obtain;
    let _: fn(&str) -> Result<PathBuf> = debian::package;
    let _: fn(&Path, u32) -> Result<()> = ext4::make;
    let _: fn(&[PathBuf]) -> Result<Vec<u8>> = of_folders;
    let _: fn(&Files, &[&str]) -> Result<Vec<PathBuf>> = Files::modules;
    let _: fn(&mut Packed, &Path, &str) -> Result<()> = Packed::add_program;
    let _: fn(Option<Net>) -> Result<Scripted> = Scripted::new;
    let _: fn(u16) -> Result<Server> = Server::new;
    assert_eq!(size::mebibytes("2 GiB"), Some(2048));
}

#[test]
fn both_initramfs_apis_give_same_bytes() {
    let at_once = build(b"ELF", Some("true"), &[], Addressing::Manual).unwrap();
    let disk = RamDisk::new(b"ELF", Addressing::Manual).with_commands(Some("true"));
    assert!(disk.build().unwrap() == at_once);
}
