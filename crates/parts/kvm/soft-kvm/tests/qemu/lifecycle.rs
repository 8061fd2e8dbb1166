//! Reboot, suspend, balloon, snapshots and migration of a Linux guest.

use std::process::Command;

use serde_json::json;

use super::linux::Linux;
use super::vm::Vm;

const PC: &str = "-M pc -smp 2 -device virtio-balloon";
const Q35_MEMFD: &str = "-M q35,memory-backend=ram -cpu host -smp 2 -device virtio-balloon \
    -object memory-backend-memfd,id=ram,size=256M,share=on";

on_each_qemu!(mixed: linux_survives_each_operation);
on_each_qemu!(long: linux_survives_each_operation_on_q35_with_memfd, linux_restarts_in_each_way);

fn linux_survives_each_operation(qemu: &str) {
    each_operation(qemu, PC);
}

fn linux_survives_each_operation_on_q35_with_memfd(qemu: &str) {
    each_operation(qemu, Q35_MEMFD);
}

fn linux_restarts_in_each_way(qemu: &str) {
    let Some(linux) = Linux::new(qemu) else {
        return;
    };
    for options in [PC, "-M q35,kernel-irqchip=split -cpu host -smp 2"] {
        let mut vm = linux.boot(options);
        for way in ["triple", "kbd"] {
            vm.send(&format!(
                "echo {way} > /sys/kernel/reboot/type && reboot -f"
            ));
            assert_restarts(&mut vm);
        }
        vm.monitor("system_reset");
        assert_restarts(&mut vm);
    }
}

fn assert_restarts(vm: &mut Vm) {
    vm.expect("READY");
    assert_eq!(vm.shell("nproc"), "2");
}

fn each_operation(qemu: &str, options: &str) {
    let Some(linux) = Linux::new(qemu) else {
        return;
    };
    let mut vm = linux.boot(options);
    // Check for kvm-clock, which proves that QEMU did not fall back to TCG.
    assert_eq!(
        vm.shell("grep -o kvm-clock /sys/devices/system/clocksource/*/avail*"),
        "kvm-clock"
    );
    balloon(&mut vm);
    suspend(&mut vm);
    for is_postcopy in [false, true] {
        let target = linux.start(&format!("{options} -incoming defer")).unwrap();
        vm = migrate(vm, target, is_postcopy);
    }
    snapshot(&linux, &mut vm);
    vm.send("reboot -f");
    assert_restarts(&mut vm);
    vm.send("poweroff -f");
    assert_eq!(vm.event("SHUTDOWN")["reason"], "guest-shutdown");
}

fn balloon(vm: &mut Vm) {
    let resize = |vm: &mut Vm, mib: u64| {
        vm.monitor(&format!("balloon {mib}"));
        while vm.event("BALLOON_CHANGE")["actual"] != mib << 20 {}
    };
    vm.shell("dd if=/dev/zero of=/dev/null bs=150M count=1");
    let before = vm.resident_mib();
    resize(vm, 160);
    let after = vm.resident_mib();
    assert!(after + 32 < before, "{before} MiB became {after}");
    resize(vm, 256);
}

fn suspend(vm: &mut Vm) {
    vm.send("echo mem > /sys/power/state");
    vm.event("SUSPEND");
    vm.monitor("system_wakeup");
    vm.expect("DONE");
    assert_eq!(
        vm.shell("cat /sys/power/suspend_stats/success; nproc"),
        "1\n2"
    );
}

/// Migrates the guest, and returns the QEMU that runs it afterwards.
fn migrate(mut source: Vm, mut target: Vm, is_postcopy: bool) -> Vm {
    let capabilities = json!({"capabilities": [
        {"capability": "events", "state": true},
        {"capability": "postcopy-ram", "state": is_postcopy},
    ]});
    let answer = target
        .request("migrate-set-capabilities", &capabilities)
        .unwrap();
    if answer.to_string().contains("Postcopy is not supported") && !has_userfaultfd() {
        test_support::skip("userfaultfd", &answer);
        return source;
    }
    assert!(answer["error"].is_null(), "{answer}");
    source.qmp("migrate-set-capabilities", &capabilities);
    source.shell("start_load");
    let address = json!({"uri": format!("unix:socket-{is_postcopy}")});
    target.qmp("migrate-incoming", &address);
    if is_postcopy {
        // Throttle pre-copy, so that it cannot finish before post-copy starts.
        source.monitor("migrate_set_parameter max-bandwidth 1M");
    }
    source.qmp("migrate", &address);
    if is_postcopy {
        source.monitor("migrate_start_postcopy");
        await_migration(&mut target, "postcopy-active");
    }
    await_migration(&mut target, "completed");
    assert_eq!(target.shell("check_load"), "/data: OK");
    target
}

fn has_userfaultfd() -> bool {
    // SAFETY: the call takes no pointer.
    let descriptor = unsafe { libc::syscall(libc::SYS_userfaultfd, libc::O_CLOEXEC) };
    // SAFETY: the descriptor is new, or invalid.
    unsafe { libc::close(descriptor.try_into().unwrap()) == 0 }
}

fn await_migration(vm: &mut Vm, wanted: &str) {
    loop {
        let status = vm.event("MIGRATION")["status"].take();
        assert!(
            status != "failed" && status != "postcopy-paused",
            "{status}"
        );
        if status == wanted {
            return;
        }
    }
}

fn snapshot(linux: &Linux, vm: &mut Vm) {
    test_support::require!(program "qemu-img");
    let created = Command::new("qemu-img")
        .args(["create", "-qf", "qcow2", "state", "1M"])
        .current_dir(&linux.directory)
        .status();
    assert!(created.unwrap().success());
    vm.qmp(
        "blockdev-add",
        &json!({
            "driver": "qcow2",
            "node-name": "state",
            "cache": {"no-flush": true},
            "file": {"driver": "file", "filename": "state"},
        }),
    );
    vm.monitor("migrate_set_capability postcopy-ram off");
    vm.shell("value=saved; start_load");
    vm.monitor("savevm first");
    assert_eq!(vm.shell("value=changed; check_load"), "/data: OK");
    vm.monitor("loadvm first");
    assert_eq!(vm.shell("echo $value; check_load"), "saved\n/data: OK");
}
