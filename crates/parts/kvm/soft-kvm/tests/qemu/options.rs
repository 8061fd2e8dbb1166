//! Each of QEMU's options for KVM works, or is refused at the start with its cause.

use super::linux::Linux;
use super::vm::Vm;

/// Options that must work. Independent ones share a line, to save boots.
const WORKING: &[&str] = &[
    "-M pc,kernel-irqchip=on,vmport=off,dump-guest-core=off,mem-merge=off -smp 4,threads=2",
    "-M pc,kernel-irqchip=split,smm=off,hpet=off -cpu Skylake-Server",
    "-M q35,kernel-irqchip=split -device intel-iommu,intremap=on -cpu max -smp 2",
    "-M q35,nvdimm=on -m 256,slots=2,maxmem=8G -smp 1,maxcpus=4 -cpu EPYC -sandbox on",
    "-M memory-backend=ram -object memory-backend-memfd,id=ram,size=256M -cpu host,kvm=off",
    "-mem-path . -mem-prealloc -global kvm-pit.lost_tick_policy=discard -cpu host,x2apic=off",
    "-cpu qemu64,enforce",
    "-cpu IvyBridge,enforce -smp 2,maxcpus=30,sockets=3,cores=5,threads=2",
    "-cpu Broadwell-noTSX,enforce,tsc-frequency=2500000000",
    "-cpu host,migratable=off,host-cache-info=on,pmu=off",
    "-accel kvm,notify-vmexit=run,kvm-shadow-mem=1048576,dirty-ring-size=4096",
];

/// Options that must be refused, each with a part of the expected error message.
const REFUSED: &[(&str, &str)] = &[
    ("-M q35,smm=on", "System Management Mode"),
    ("-cpu host,+vmx,enforce", "vmx"),
    ("-cpu host,hv-time", "Hyper-V"),
    ("-M pc,kernel_irqchip=off -smp 2", "second vCPU"),
    ("-accel kvm,kernel-irqchip=off --smp cores=2", "second vCPU"),
    ("-smp 200", "maximum cpus"),
    ("-cpu Skylake-Server,enforce", "avx512f"),
];

/// Options that only newer QEMUs refuse, each with a part of the expected error message.
const REFUSED_BY_NEWER: &[(&str, &str)] = &[
    ("-M kernel-irqchip=off -smp 1", "userspace APIC"),
    ("-overcommit cpu-pm=on", "stopping CPU"),
];

/// Prints "ok" on the serial line.
const PRINT: &[u8] = &[
    0xba, 0xf8, 0x03, // mov dx, 0x3f8
    0xb0, b'o', 0xee, 0xb0, b'k', 0xee, 0xb0, b'\n', 0xee, // three times: mov al; out dx, al
];
/// cli; hlt
const HALT: &[u8] = &[0xfa, 0xf4];
const TRIPLE_FAULT: &[u8] = &[
    0x2e, 0x0f, 0x01, 0x1e, 0x00, 0x7d, // lidt cs:[0x7d00], where the sector has zeroes
    0x0f, 0x0b, // ud2
];

on_each_qemu!(
    system: firmware_boots_or_the_option_is_refused,
    halt_and_triple_fault_end_with_a_reset
);
on_each_qemu!(long: linux_boots_with_each_option);

/// Starts a boot sector that prints and then runs `code`.
fn start_sector(qemu: &str, options: &str, code: &[u8]) -> Result<Vm, String> {
    let directory = tempfile::tempdir().unwrap();
    let mut sector = [PRINT, code].concat();
    sector.resize(510, 0);
    sector.extend([0x55, 0xaa]);
    // Pad the disk to 1 MiB, because the disk geometry for AHCI needs at least one whole cylinder.
    sector.resize(1 << 20, 0);
    std::fs::write(directory.path().join("disk"), sector).unwrap();
    Vm::start(
        qemu,
        directory.path(),
        options,
        &["-m", "256", "-drive", "file=disk,format=raw"],
    )
}

fn firmware_boots_or_the_option_is_refused(qemu: &str) {
    for options in WORKING.iter().chain(&["-M isapc"]) {
        start_sector(qemu, options, HALT).unwrap().expect("ok");
    }
    for (options, cause) in REFUSED_BY_NEWER {
        match start_sector(qemu, options, HALT) {
            Ok(mut vm) => drop(vm.expect("ok")),
            Err(message) => assert!(message.contains(cause), "{options}: {message}"),
        }
    }
    for (options, cause) in REFUSED {
        let message = start_sector(qemu, options, HALT).err().expect(options);
        assert!(message.contains(cause), "{options}: {message}");
    }
}

fn halt_and_triple_fault_end_with_a_reset(qemu: &str) {
    for irqchip in ["on", "split"] {
        for code in [HALT, TRIPLE_FAULT] {
            let mut vm = start_sector(qemu, &format!("-M kernel-irqchip={irqchip}"), code).unwrap();
            vm.expect("ok");
            if code == HALT {
                vm.monitor("system_reset");
            }
            assert_eq!(vm.event("RESET")["guest"], code == TRIPLE_FAULT);
            vm.expect("ok");
        }
    }
}

fn linux_boots_with_each_option(qemu: &str) {
    let Some(linux) = Linux::new(qemu) else {
        return;
    };
    for options in WORKING
        .iter()
        .chain(&["-M microvm -cpu host", "-M q35 -m 5G"])
    {
        let mut vm = linux.boot(options);
        let vcpus = vm.qmp("query-cpus-fast", &serde_json::json!({}));
        assert_eq!(
            vm.shell("nproc"),
            vcpus.as_array().unwrap().len().to_string()
        );
        assert_eq!(vm.shell("start_load; check_load"), "/data: OK");
    }
}
