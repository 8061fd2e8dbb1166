//! Tests the reports and measurements of the images.

use std::fs;

use example_support::cli;
use example_unikernels::image::Image;
use example_unikernels::{calls, graph, linux_modules, lookup, modules, systems};
use test_support::require;

/// The README's diagram must match the current cargo features.
#[test]
fn module_diagram_is_up_to_date() {
    let kept = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../crates/parts/guests/unikernel/modules.svg"
    );
    let picture = modules::picture().unwrap();
    assert_eq!(
        fs::read_to_string(kept).unwrap(),
        picture,
        "write it again with `unikernels modules`"
    );
}

/// Both run the same traversals, so the results must match even though Linux chooses different
/// pages to evict.
#[test]
#[ignore = "long test"]
fn long_graph_walks_give_the_same_results_with_linux_paging() {
    require!(program "apt-get");
    let (own, linux) = (
        graph::walks(256, 128).unwrap(),
        graph::on_linux(256, 128).unwrap(),
    );
    for (walk, [fetched, result, _]) in own.iter().zip(linux) {
        assert_eq!(result, walk.result, "{}", walk.name);
        assert!(fetched >= 256, "each page at least once: {fetched}");
    }
}

/// Of the mitigations that Linux lists, only those that run on each system call explain its cost.
#[test]
fn only_syscall_mitigations_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
    write("meltdown", "Not affected\n");
    write(
        "mds",
        "Vulnerable: Clear CPU buffers attempted, no microcode\n",
    );
    write("spectre_v1", "Mitigation: usercopy/swapgs barriers\n");
    assert_eq!(calls::mitigations(directory.path()), None);
    assert_eq!(calls::mitigations(&directory.path().join("none")), None);
    write(
        "tsa",
        "Mitigation: Clear CPU buffers: user/kernel boundary\n",
    );
    write("spec_rstack_overflow", "Mitigation: Safe RET\n");
    let reason = calls::mitigations(directory.path()).unwrap();
    let named = "takes time: Clear CPU buffers: user/kernel boundary; Safe RET";
    assert!(reason.ends_with(named), "{reason}");
    write(
        "spec_rstack_overflow",
        "Vulnerable: Safe RET, no microcode\n",
    );
    assert_eq!(calls::mitigations(directory.path()), Some(reason));
}

#[test]
fn shfs_lookup_takes_one_read() {
    let cost = lookup::on_shfs().unwrap();
    assert!((cost.reads - 1.0).abs() < f64::EPSILON, "{cost:?}");
}

/// The images must use the same dependency versions as the workspace, so that building them needs
/// no further downloads.
#[test]
fn image_dependency_versions_match_the_workspace() {
    let read =
        |path: &str| fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let workspace = read("../../Cargo.lock");
    let images = read("images/Cargo.lock");
    let packages: Vec<_> = images
        .split("[[package]]")
        .filter(|package| package.contains("checksum"))
        .collect();
    assert!(packages.len() > 5);
    for package in packages {
        let (identity, _) = package.split_once("dependencies").unwrap_or((package, ""));
        assert!(
            workspace.contains(identity.trim()),
            "not in the workspace: {identity}"
        );
    }
}

#[test]
fn report_lists_linux_nic_driver_dependencies() {
    require!(program "apt-get");
    let report = linux_modules::report().unwrap();
    // `fs` must depend on `net`, because NFS uses the RPC modules there.
    assert!(cli::cells(&report, "fs")[3].contains("net"), "{report}");
    let (_, driver) = report.split_once("One network driver takes ").unwrap();
    let (modules, rest) = driver.split_once(", which use ").unwrap();
    assert!(
        modules.contains("net_failover") && modules.ends_with("virtio_net"),
        "{report}"
    );
    let symbols: u32 = rest.split(' ').next().unwrap().parse().unwrap();
    assert!((100..1_000).contains(&symbols), "{report}");
}

#[test]
fn hello_boots_in_each_vmm_and_is_small() {
    require!(program "apt-get");
    let table = systems::table(1).unwrap().to_string();
    let bytes = |guest| cli::cells(&table, guest)[2].parse::<usize>().unwrap();
    let hello = Image::build("hello").unwrap().kernel().unwrap().bytes.len();
    assert_eq!(bytes("hello"), hello);
    assert!(bytes("Debian") > 100 * hello, "{table}");
    let qemu = std::process::Command::new("qemu-system-x86_64")
        .arg("--version")
        .output();
    assert_eq!(table.contains("needs qemu"), qemu.is_err(), "{table}");
    let xen = table.lines().find(|row| row.contains("Xen")).unwrap();
    let has_xen = linux_guests::debian::package("xen-hypervisor-4.17-amd64").is_ok();
    assert_eq!(xen.contains(" ms"), has_xen, "{table}");
    // The table also has a row for a missing VMM, so report a skip for each that was not tested.
    require!("qemu-system-x86_64", qemu);
    require!("debian-packages", has_xen);
}
