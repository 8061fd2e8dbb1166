//! A VMM that sends soft-kvm damaged and arbitrary requests, and runs its guest between them.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use arbitrary::{Result, Unstructured};
use rustix::event::{EventfdFlags, eventfd};
use soft_kvm_core::codes::*;
use soft_kvm_core::{Argument, CopiedArgument, Layout, RunPage, VcpuFile, Vm, system_ioctl};
use vm_memory::{Bytes, MmapRegion, VolatileMemory};

use crate::Reached;

const GOALS: &[&str] = &[
    "damaged state accepted",
    "damaged state refused",
    "truncated argument",
    "MSR written",
    "slot changed",
    "dirty page logged",
    "eventfd assigned",
    "route set",
    "guest exit",
];

const PAGE: u64 = 4096;
const RAM_PAGES: u64 = 16;
/// The guest's RAM contains the reset vector.
const RAM_START: u64 = (1 << 32) - RAM_PAGES * PAGE;
/// again: out 1, al; in al, 2; inc byte [0]; jmp again
const CODE: &[u8] = &[0xe6, 1, 0xe4, 2, 0xfe, 0x06, 0, 0, 0xeb, 0xf6];
const LOG_DIRTY_PAGES: u64 = 1;

#[derive(Clone, Copy, Debug)]
enum Target {
    System,
    Vm,
    Vcpu,
}

/// The requests that save and restore each part of the state.
const STATES: &[(Target, u32, u32)] = &[
    (Target::Vcpu, GET_REGS, SET_REGS),
    (Target::Vcpu, GET_SREGS, SET_SREGS),
    (Target::Vcpu, GET_FPU, SET_FPU),
    (Target::Vcpu, GET_XSAVE, SET_XSAVE),
    (Target::Vcpu, GET_XCRS, SET_XCRS),
    (Target::Vcpu, GET_LAPIC, SET_LAPIC),
    (Target::Vcpu, GET_MP_STATE, SET_MP_STATE),
    (Target::Vcpu, GET_VCPU_EVENTS, SET_VCPU_EVENTS),
    (Target::Vcpu, GET_DEBUGREGS, SET_DEBUGREGS),
    (Target::Vm, GET_IRQCHIP, SET_IRQCHIP),
    (Target::Vm, GET_PIT2, SET_PIT2),
    (Target::Vm, GET_CLOCK, SET_CLOCK),
];

/// Drives a VM with `data`.
pub fn kvm_requests(data: &[u8]) -> Reached {
    let mut u = Unstructured::new(data);
    let mut vmm = Vmm::new(u.arbitrary().unwrap_or(true));
    for _ in 0..64 {
        if u.is_empty() || vmm.step(&mut u).is_err() {
            break;
        }
    }
    vmm.reached
}

struct Vmm {
    vcpu: VcpuFile,
    vm: Arc<Vm>,
    /// Dropped after the VM.
    ram: MmapRegion,
    page: Arc<RunPage>,
    event: OwnedFd,
    reached: Reached,
}

fn bytes(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn argument_size(code: u32) -> usize {
    (code >> 16 & 0x3fff) as usize
}

/// Flips a few bits, or sets a word to an extreme value.
fn damage(u: &mut Unstructured<'_>, bytes: &mut [u8]) -> Result<()> {
    for _ in 0..u.int_in_range(0..=3)?.min(bytes.len()) {
        let at = u.choose_index(bytes.len())?;
        match u.int_in_range(0..=9)? {
            bit @ 0..8 => bytes[at] ^= 1 << bit,
            _ => bytes[at & !3..]
                .iter_mut()
                .take(8)
                .for_each(|byte| *byte = 0xff),
        }
    }
    Ok(())
}

impl Vmm {
    fn new(has_irqchip: bool) -> Self {
        let vm = Vm::new();
        if has_irqchip {
            let zeros = CopiedArgument::new(vec![0; 64], Vec::new());
            for code in [CREATE_IRQCHIP, CREATE_PIT2] {
                assert_eq!(vm.ioctl(code, zeros.argument()), Ok(0));
            }
        }
        let ram =
            MmapRegion::new(usize::try_from(RAM_PAGES * PAGE).expect("RAM is small")).expect("RAM");
        ram.as_volatile_slice()
            .write_slice(CODE, ram.size() - 16)
            .expect("the code fits");
        let page = RunPage::anonymous().expect("memory for kvm_run");
        let vmm = Self {
            vcpu: vm.create_vcpu(0, Arc::clone(&page)).expect("a vCPU"),
            vm,
            ram,
            page,
            event: eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC).expect("an eventfd"),
            reached: Reached::new(GOALS),
        };
        assert!(vmm.set_slot(bytes(&[LOG_DIRTY_PAGES << 32, RAM_START]), RAM_PAGES));
        vmm
    }

    /// `start` has the slot's number, flags and guest address.
    fn set_slot(&self, start: Vec<u8>, pages: u64) -> bool {
        let rest = bytes(&[pages.min(RAM_PAGES) * PAGE, self.ram.as_ptr() as u64]);
        let region = CopiedArgument::new([start, rest].concat(), Vec::new())
            .argument()
            .region()
            .expect("a whole structure");
        // SAFETY: the slot is inside `ram`, which outlives the VM.
        let result = unsafe { self.vm.set_slot(&region, |_| Layout::new()) };
        result.is_ok()
    }

    fn ioctl(&self, target: Target, code: u32, argument: Argument<'_>) -> Option<i32> {
        match target {
            Target::System => system_ioctl(code, argument),
            Target::Vm => self.vm.ioctl(code, argument),
            Target::Vcpu => self.vcpu.ioctl(code, argument),
        }
        .ok()
    }

    /// Returns the result and the output of a successful request.
    fn request(&self, target: Target, code: u32, input: Vec<u8>) -> Option<(i32, Vec<u8>)> {
        let copy = CopiedArgument::new(input, vec![self.event.try_clone().expect("a descriptor")]);
        Some((
            self.ioctl(target, code, copy.argument())?,
            copy.into_bytes(),
        ))
    }

    fn damaged(
        &self,
        u: &mut Unstructured<'_>,
        target: Target,
        code: u32,
        mut input: Vec<u8>,
    ) -> Result<Option<i32>> {
        damage(u, &mut input)?;
        Ok(self.request(target, code, input).map(|(result, _)| result))
    }

    /// Reads a list from `/dev/kvm`, and returns its length and bytes.
    fn list(&self, code: u32) -> (usize, Vec<u8>) {
        let mut buffer = vec![0; 16 << 10];
        buffer[0] = u8::MAX;
        let (_, list) = self
            .request(Target::System, code, buffer)
            .expect("the list fits");
        (list[0].into(), list)
    }

    fn step(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        match u.int_in_range(0..=15_u8)? {
            0..=3 => self.restore_damaged_state(u)?,
            4..=6 => self.run(u)?,
            7..=9 => {
                // `KVM_RUN` needs the limit that `run` sets.
                let code = Some(*u.choose(ALL)?)
                    .filter(|&code| code != RUN)
                    .unwrap_or(0);
                let mut input = vec![0; argument_size(code) + 16];
                damage(u, &mut input)?;
                let copy = CopiedArgument::new(input, Vec::new());
                let value = if u.ratio(1, 8)? {
                    u.arbitrary()?
                } else {
                    CopiedArgument::ADDRESS
                };
                for target in [Target::System, Target::Vm, Target::Vcpu] {
                    self.ioctl(target, code, Argument::new(&copy, value));
                }
            }
            10 => {
                let (count, list) = self.list(GET_MSR_INDEX_LIST);
                let mut input = bytes(&[1, 0, u.arbitrary::<u64>()? >> u.int_in_range(0..=63)?]);
                input[8..12].copy_from_slice(&list[4 + 4 * u.choose_index(count)?..][..4]);
                let written = self.damaged(u, Target::Vcpu, SET_MSRS, input)?;
                self.reached.add("MSR written", written == Some(1));
            }
            11 => {
                let mut start = bytes(&[
                    u.int_in_range(0..=2)? | u.int_in_range(0..=3)? << 32,
                    u.int_in_range(0..=32)? * PAGE,
                ]);
                damage(u, &mut start)?;
                let is_changed = self.set_slot(start, u.int_in_range(0..=RAM_PAGES)?);
                self.reached.add("slot changed", is_changed);
            }
            12 => {
                let log = self.request(
                    Target::Vm,
                    GET_DIRTY_LOG,
                    bytes(&[0, CopiedArgument::ADDRESS + 16, 0]),
                );
                self.reached.add(
                    "dirty page logged",
                    log.is_some_and(|(_, log)| log[16..] != [0; 8]),
                );
            }
            13 => {
                // GSI 5, or writes of one byte to port 1.
                let (code, words) = *u.choose(&[
                    (IRQFD, &[5 << 32, 0, 0, 0][..]),
                    (IOEVENTFD, &[0, 1, 1, 2, 0, 0, 0, 0]),
                ])?;
                let result = self.damaged(u, Target::Vm, code, bytes(words))?;
                self.reached.add("eventfd assigned", result.is_some());
            }
            14 => {
                // Route GSI 5 to a pin or an MSI, and raise it.
                let (kind, to) = *u.choose(&[(1, 5 << 32 | 2), (2, 0xfee0_0000)])?;
                let route = bytes(&[1, kind << 32 | 5, 0, to, u.arbitrary::<u16>()?.into(), 0, 0]);
                let result = self.damaged(u, Target::Vm, SET_GSI_ROUTING, route)?;
                self.reached.add("route set", result.is_some());
                self.damaged(u, Target::Vm, IRQ_LINE, bytes(&[1 << 32 | 5]))?;
            }
            _ => {
                const ENTRY: usize = 40;
                let (count, mut list) = self.list(GET_SUPPORTED_CPUID);
                list.truncate(8 + count * ENTRY);
                self.damaged(u, Target::Vcpu, SET_CPUID2, list)?;
            }
        }
        Ok(())
    }

    fn restore_damaged_state(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let (target, get, set) = *u.choose(STATES)?;
        let mut buffer = vec![0; argument_size(get)];
        // Selects the chip for `KVM_GET_IRQCHIP`.
        buffer[0] = u.int_in_range(0..=2)?;
        let Some((_, mut state)) = self.request(target, get, buffer) else {
            return Ok(());
        };
        if u.ratio(1, 16)? {
            state.pop();
            assert_eq!(
                self.request(target, set, state),
                None,
                "a truncated argument is refused"
            );
            self.reached.add("truncated argument", true);
            return Ok(());
        }
        let is_accepted = self.damaged(u, target, set, state)?.is_some();
        self.reached.add("damaged state accepted", is_accepted);
        self.reached.add("damaged state refused", !is_accepted);
        Ok(())
    }

    /// Runs the guest for at most one time slice.
    fn run(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        // The fields of `kvm_run`, including its registers.
        let mut fields = [0; 824];
        self.page.read_bytes(0, &mut fields);
        damage(u, &mut fields)?;
        self.page.write_bytes(0, &fields);
        let has_started = std::cell::Cell::new(false);
        let result = self.vcpu.run_until(&|| has_started.replace(true));
        self.reached.add("guest exit", result.is_ok());
        Ok(())
    }
}
