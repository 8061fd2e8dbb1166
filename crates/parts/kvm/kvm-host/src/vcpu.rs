//! Sets up and runs one vCPU.

use kvm_bindings::{
    CpuId, KVM_CPUID_FLAG_SIGNIFCANT_INDEX, KVM_MAX_CPUID_ENTRIES, KVMIO, Msrs, kvm_cpuid_entry2,
    kvm_dtable, kvm_interrupt, kvm_msr_entry, kvm_regs, kvm_run, kvm_segment, kvm_sregs,
};
use kvm_ioctls::{Cap, Kvm, VcpuExit, VcpuFd, VmFd};
use pc_platform::start::{DescriptorTable, Segment, StartState};
use vmm_sys_util::ioctl::{_IOC_WRITE, ioctl_expr, ioctl_with_ref};

use crate::{Error, kvm_error_for_step};

const ECX_TSC_DEADLINE: u32 = 1 << 24;
const ECX_HYPERVISOR: u32 = 1 << 31;
const EDX_HTT: u32 = 1 << 28;

// Intel SDM volume 4, table 2-2, and volume 3, "IA32_MTRR_DEF_TYPE MSR".
const IA32_MISC_ENABLE: u32 = 0x1a0;
const FAST_STRINGS: u64 = 1 << 0;
const IA32_MTRR_DEF_TYPE: u32 = 0x2ff;
const MTRRS_ENABLED: u64 = 1 << 11;
const WRITE_BACK: u64 = 6;

/// Creates `count` vCPUs with the host's features and the [boot MSRs](set_boot_msrs), after the
/// irqchip. The first gets the state `start`; the guest starts the others.
///
/// # Errors
///
/// If KVM supports fewer vCPUs, or has no TSC deadline timer.
pub fn create_all(
    kvm: &Kvm,
    vm: &VmFd,
    count: u8,
    start: &StartState,
) -> Result<Vec<VcpuFd>, Error> {
    // Without a PIT, Linux needs the TSC deadline timer, and the hypervisor bit to find kvmclock.
    if !kvm.check_extension(Cap::TscDeadlineTimer) {
        let missing = kvm_ioctls::Error::new(libc::EOPNOTSUPP);
        return Err(kvm_error_for_step("emulate the TSC deadline timer")(
            missing,
        ));
    }
    let supported = kvm.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES);
    let mut cpuid = supported.map_err(kvm_error_for_step("report its CPUID"))?;
    for leaf in cpuid.as_mut_slice() {
        if leaf.function == 1 {
            leaf.ecx |= ECX_TSC_DEADLINE | ECX_HYPERVISOR;
        }
    }
    let create = |id: u8| {
        let vcpu = vm.create_vcpu(id.into());
        let vcpu = vcpu.map_err(kvm_error_for_step("create that many vCPUs"))?;
        vcpu.set_cpuid2(&with_topology(&cpuid, id, count))
            .map_err(kvm_error_for_step("set CPUID"))?;
        set_boot_msrs(&vcpu).map_err(kvm_error_for_step("set the boot MSRs"))?;
        if id == 0 {
            set_start_state(&vcpu, start).map_err(kvm_error_for_step("set registers"))?;
        }
        Ok(vcpu)
    };
    (0..count).map(create).collect()
}

/// Sets the MSRs that firmware would set before it starts a kernel. Fast string operations are
/// enabled, and the default memory type is write-back. With the reset values, Linux avoids
/// `rep movsb`, and may disable its page attribute table.
///
/// # Errors
///
/// If KVM rejects an MSR.
pub fn set_boot_msrs(vcpu: &VcpuFd) -> Result<(), kvm_ioctls::Error> {
    let rejected = kvm_ioctls::Error::new(libc::EINVAL);
    let entries = [IA32_MISC_ENABLE, IA32_MTRR_DEF_TYPE].map(|index| kvm_msr_entry {
        index,
        ..kvm_msr_entry::default()
    });
    let mut msrs = Msrs::from_entries(&entries).map_err(|_| rejected)?;
    // The other bits of `IA32_MISC_ENABLE` describe the processor, and must stay.
    let read = vcpu.get_msrs(&mut msrs)?;
    msrs.as_mut_slice()[0].data |= FAST_STRINGS;
    msrs.as_mut_slice()[1].data = MTRRS_ENABLED | WRITE_BACK;
    let is_complete = read == entries.len() && vcpu.set_msrs(&msrs)? == entries.len();
    is_complete.then_some(()).ok_or(rejected)
}

/// Tells the guest that the vCPU was paused, so that its watchdog does not report the pause as a
/// soft lockup. Call this before the vCPU resumes, also after a restore. It does nothing if the
/// guest has not enabled kvmclock, or if KVM lacks `KVM_KVMCLOCK_CTRL`.
///
/// # Errors
///
/// If the ioctl fails for another reason.
pub fn announce_pause(vcpu: &VcpuFd) -> Result<(), kvm_ioctls::Error> {
    match vcpu.kvmclock_ctrl() {
        Err(error) if matches!(error.errno(), libc::EINVAL | libc::ENOTTY) => Ok(()),
        result => result,
    }
}

/// Loads the registers with which a kernel or firmware starts.
///
/// # Errors
///
/// If KVM rejects them.
pub fn set_start_state(vcpu: &VcpuFd, start: &StartState) -> Result<(), kvm_ioctls::Error> {
    vcpu.set_sregs(&system_registers(start, vcpu.get_sregs()?))?;
    vcpu.set_regs(&registers(start))
}

fn registers(start: &StartState) -> kvm_regs {
    kvm_regs {
        rip: start.rip,
        rax: start.rax,
        rbx: start.rbx,
        rdx: start.rdx,
        rsi: start.rsi,
        rsp: start.rsp,
        rflags: start.rflags,
        ..kvm_regs::default()
    }
}

fn system_registers(start: &StartState, reset: kvm_sregs) -> kvm_sregs {
    let data = segment(&start.data);
    kvm_sregs {
        cs: segment(&start.cs),
        ds: data,
        es: data,
        fs: data,
        gs: data,
        ss: data,
        tr: segment(&start.tr),
        ldt: segment(&start.ldtr),
        gdt: table(&start.gdt),
        idt: table(&start.idt),
        cr0: start.cr0,
        cr3: start.cr3,
        cr4: start.cr4,
        efer: start.efer,
        ..reset
    }
}

fn segment(from: &Segment) -> kvm_segment {
    let bit = |at: u32| u8::from(from.access >> at & 1 != 0);
    kvm_segment {
        base: from.base,
        limit: from.limit,
        selector: from.selector,
        type_: from.access.to_le_bytes()[0] & 0xf,
        s: bit(4),
        dpl: bit(5) | bit(6) << 1,
        present: bit(7),
        avl: bit(12),
        l: bit(13),
        db: bit(14),
        g: bit(15),
        ..kvm_segment::default()
    }
}

fn table(from: &DescriptorTable) -> kvm_dtable {
    kvm_dtable {
        base: from.base,
        limit: from.limit,
        ..kvm_dtable::default()
    }
}

/// Adds the APIC ID of vCPU `number`, and a topology of `count` cores in one package.
///
/// # Panics
///
/// If `common` has no room for two more entries.
#[must_use]
pub fn with_topology(common: &CpuId, number: u8, count: u8) -> CpuId {
    let (id, cores) = (u32::from(number), u32::from(count));
    let mut entries: Vec<_> = common.as_slice().to_vec();
    let is_levels = |entry: &kvm_cpuid_entry2| matches!(entry.function, 0xb | 0x1f);
    let has_levels = entries.iter().any(|entry| entry.function == 0xb);
    entries.retain(|entry| !is_levels(entry));
    for entry in &mut entries {
        match entry.function {
            1 => {
                entry.ebx = entry.ebx & 0xffff | cores << 16 | id << 24;
                entry.edx |= EDX_HTT;
            }
            4 if entry.eax & 0x1f != 0 => {
                // Caches are private to each core.
                entry.eax = entry.eax & 0x3fff | (cores.next_power_of_two() - 1) << 26;
            }
            0x8000_0008 => entry.ecx = cores - 1,
            0x8000_001e => (entry.eax, entry.ebx, entry.ecx) = (id, id, 0),
            _ => {}
        }
    }
    if has_levels {
        let shift = cores.next_power_of_two().trailing_zeros();
        // SMT level, core level and terminator. Intel SDM volume 2, CPUID leaf 0xb.
        for (index, (shift, count, kind)) in [(0, 1, 1), (shift, cores, 2), (0, 0, 0)]
            .into_iter()
            .enumerate()
        {
            let index = u32::try_from(index).unwrap_or(0);
            entries.push(kvm_cpuid_entry2 {
                function: 0xb,
                index,
                flags: KVM_CPUID_FLAG_SIGNIFCANT_INDEX,
                eax: shift,
                ebx: count,
                ecx: kind << 8 | index,
                edx: id,
                ..kvm_cpuid_entry2::default()
            });
        }
    }
    CpuId::from_entries(&entries).expect("no more than there were, and two")
}

/// Calls `KVM_RUN` once. Returns the exit and, for PIO, the size of each access, because KVM
/// batches the accesses of a string instruction.
///
/// # Errors
///
/// As [`VcpuFd::run`].
#[expect(unsafe_code, reason = "the exit data in `kvm_run` is a union")]
pub fn run(vcpu: &mut VcpuFd) -> Result<(VcpuExit<'_>, usize), kvm_ioctls::Error> {
    let run: *const kvm_run = vcpu.get_kvm_run();
    let exit = vcpu.run()?;
    if !matches!(exit, VcpuExit::IoIn(..) | VcpuExit::IoOut(..)) {
        return Ok((exit, 1));
    }
    // SAFETY: `kvm_run` stays mapped while `vcpu` lives. The PIO data that `exit` borrows lies
    // after the structure, so this read does not alias it.
    let details = unsafe { (*run).__bindgen_anon_1 };
    // SAFETY: `io` is the active union member for a PIO exit.
    let size = unsafe { details.io.size };
    Ok((exit, usize::from(size.max(1))))
}

/// With a split irqchip, injects the interrupt of a PIC in user space, or requests an exit for when
/// the guest can take it. Call this before each `KVM_RUN` of the first vCPU.
///
/// Returns whether it queued a vector. No ioctl can read that back, so do not save the vCPU before
/// it has entered the guest.
///
/// # Errors
///
/// If `KVM_INTERRUPT` fails.
#[expect(unsafe_code, reason = "kvm-ioctls lacks KVM_INTERRUPT")]
pub fn inject_extint(
    vcpu: &mut VcpuFd,
    is_pending: bool,
    acknowledge: impl FnOnce() -> Option<u8>,
) -> Result<bool, kvm_ioctls::Error> {
    let run = vcpu.get_kvm_run();
    // Request the interrupt window even after an injection, because the PIC may have another
    // interrupt by then.
    run.request_interrupt_window = is_pending.into();
    let is_ready = run.ready_for_interrupt_injection != 0 && run.if_flag != 0;
    let Some(vector) = (is_pending && is_ready).then(acknowledge).flatten() else {
        return Ok(false);
    };
    // Clear the ready flag, because KVM can queue only one vector until the next guest entry.
    run.ready_for_interrupt_injection = 0;
    let interrupt = kvm_interrupt { irq: vector.into() };
    // SAFETY: `KVM_INTERRUPT` only reads the four bytes of a `kvm_interrupt`.
    match unsafe { ioctl_with_ref(vcpu, ioctl_expr(_IOC_WRITE, KVMIO, 0x86, 4), &interrupt) } {
        0 => Ok(true),
        _ => Err(kvm_ioctls::Error::last()),
    }
}
