//! Tests a network adapter with virtual functions with Linux's drivers.

use example_support::cli::succeed;
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, Net, debian};
use machine::Machine;
use test_support::require;

#[test]
fn linux_enables_virtual_functions() {
    require!(program "apt-get");
    let files = debian::obtain(Flavour::Cloud, Some(Net::Virtio)).unwrap();
    let busybox = std::fs::read(&files.busybox).unwrap();
    let initrd = RamDisk::new(&busybox, Addressing::Dhcp).with_network(&files.modules);
    let mut machine = Machine::builder(linux_guests::kernel::read(&files.kernel).unwrap())
        .initrd(initrd.build().unwrap())
        .command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests")
        .virtual_functions(3)
        .build()
        .unwrap();
    machine.run_until("/# ").unwrap();
    let mut shell = |command: &str| {
        let (printed, status) = machine.command(command).unwrap();
        assert_eq!(status, 0, "{command}: {printed}");
        printed
    };
    // Errors and warnings have levels 0 to 4.
    let warnings = "dmesg -r | grep -c '^<[0-4]>' || true";
    let before = shell(warnings);
    shell("cd /sys/bus/pci/devices/0000:00:06.0");
    assert_eq!(shell("cat sriov_totalvfs"), "3\n");
    shell("echo 2 > sriov_numvfs");
    // Each virtual function has its own address and interrupts, and can reach the router.
    let addresses = "52:54:00:12:34:57\n52:54:00:12:34:58\n";
    assert_eq!(shell("cat /sys/class/net/eth[12]/address"), addresses);
    assert_eq!(
        shell("ls virtfn0/msi_irqs virtfn1/msi_irqs | grep -c '^[0-9]'"),
        "6\n"
    );
    shell("ip address flush dev eth0");
    for adapter in ["eth1", "eth2"] {
        shell(&format!("ip address add 10.0.2.21/24 dev {adapter}"));
        shell(&format!(
            "ip link set {adapter} up; ping -c 1 -w 5 10.0.2.2"
        ));
        shell(&format!(
            "ip address flush dev {adapter}; ip link set {adapter} down"
        ));
    }
    shell("echo 0 > sriov_numvfs; cd /sys/class/net");
    assert_eq!(shell("echo *"), "eth0 lo\n");
    assert_eq!(shell(warnings), before, "{}", machine.console());
}

#[test]
#[ignore = "long test"]
fn long_each_nested_guest_gets_a_virtual_function() {
    require!(program "apt-get");
    succeed(env!("CARGO_BIN_EXE_assign"), &["sriov"]);
}
