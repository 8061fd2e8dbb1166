//! VEX-encoded instructions that access memory separately for each element: masked moves and
//! gathers.

use crate::host::Vex;
use iced_x86::{EncodingKind, Instruction, Mnemonic, OpKind};

use crate::cpu::ZERO;
use crate::cpu::control::CR0_AM;
use crate::cpu::exception::Result;
use crate::exec::Cpu;
use crate::exec::op::{Handler, Op};
use crate::host::alu::Width;
use crate::host::flags::AC;
use crate::memory::target::Kind;
use crate::platform::Platform;

/// Returns the handler for a masked move or a gather, and adapts `op` to that handler. Returns
/// `None` for other instructions.
pub(crate) fn handler(i: &Instruction, op: &mut Op) -> Option<Handler> {
    use Mnemonic as M;
    if i.encoding() != EncodingKind::VEX {
        return None;
    }
    let is_store = i.op_kind(0) == OpKind::Memory;
    let handler: Handler = match i.mnemonic() {
        M::Vmaskmovps | M::Vpmaskmovd if is_store => masked_store::<u32>,
        M::Vmaskmovpd | M::Vpmaskmovq if is_store => masked_store::<u64>,
        M::Vmaskmovps | M::Vpmaskmovd => masked_load::<u32>,
        M::Vmaskmovpd | M::Vpmaskmovq => masked_load::<u64>,
        M::Vgatherdps | M::Vpgatherdd => gather::<u32, u32>,
        M::Vgatherdpd | M::Vpgatherdq => gather::<u64, u32>,
        M::Vgatherqps | M::Vpgatherqd => gather::<u32, u64>,
        M::Vgatherqpd | M::Vpgatherqq => gather::<u64, u64>,
        _ => return None,
    };
    op.size = i.memory_size().size() as u8;
    if !matches!(
        i.mnemonic(),
        M::Vmaskmovps | M::Vmaskmovpd | M::Vpmaskmovd | M::Vpmaskmovq
    ) {
        // A gather's index register is a vector, so move it from the address to `r1`. The decoder
        // reports the memory size of a single element. Set `op.size` to the number of elements
        // instead.
        (op.r1, op.index) = (op.index, ZERO);
        let index = i.memory_index().size();
        let elements =
            (i.op_register(0).size() / i.memory_size().size()).min(index / index_size(i));
        op.size = elements as u8;
    }
    Some(handler)
}

/// Returns the size in bytes of each index of a gather.
fn index_size(i: &Instruction) -> usize {
    use Mnemonic as M;
    match i.mnemonic() {
        M::Vgatherdps | M::Vpgatherdd | M::Vgatherdpd | M::Vpgatherdq => 4,
        _ => 8,
    }
}

/// The bytes of a YMM register.
type Vector = [u8; 32];

fn element<T: Width>(vector: &Vector, n: usize) -> T {
    T::from_bytes(&vector[n * T::BYTES..])
}

fn set_element<T: Width>(vector: &mut Vector, n: usize, value: T) {
    value.to_bytes(&mut vector[n * T::BYTES..]);
}

/// Returns whether the mask's element `n` has its highest bit set.
fn is_set<T: Width>(mask: &Vector, n: usize) -> bool {
    element::<T>(mask, n).to_i64() < 0
}

impl Cpu {
    fn vector(&self, number: u8) -> Vector {
        let number = usize::from(number & 15);
        let mut vector = [0; 32];
        vector[..16].copy_from_slice(&self.fx.xmm(number).to_le_bytes());
        vector[16..].copy_from_slice(&self.fx.ymm_upper(number).to_le_bytes());
        vector
    }

    fn set_vector(&mut self, number: u8, vector: &Vector) {
        let number = usize::from(number & 15);
        let half = |at: usize| u128::from_le_bytes(vector[at..at + 16].try_into().expect("half"));
        self.fx.set_xmm(number, half(0));
        self.fx.set_ymm_upper(number, half(16));
    }
}

/// VMASKMOV and VPMASKMOV from memory. Only elements selected by the mask are accessed.
fn masked_load<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.check_vex(Vex::Vector)?;
    let (mask, mut loaded) = (cpu.vector(op.r1), [0; 32]);
    let start = cpu.offset(op);
    for n in (0..usize::from(op.size) / T::BYTES).filter(|&n| is_set::<T>(&mask, n)) {
        let offset = start.wrapping_add((n * T::BYTES) as u64) & op.address_mask();
        let value: T = cpu.read_unaligned(p, op.segment, offset)?;
        set_element(&mut loaded, n, value);
    }
    cpu.set_vector(op.r0, &loaded);
    Ok(())
}

/// VMASKMOV and VPMASKMOV to memory: nothing is written if an element faults.
fn masked_store<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.check_vex(Vex::Vector)?;
    let (mask, values) = (cpu.vector(op.r1), cpu.vector(op.r2));
    let start = cpu.offset(op);
    let elements = || (0..usize::from(op.size) / T::BYTES).filter(|&n| is_set::<T>(&mask, n));
    let offset = |n| start.wrapping_add((n * T::BYTES) as u64) & op.address_mask();
    if cpu.checks_alignment() {
        let bytes = || elements().flat_map(|n| n * T::BYTES..(n + 1) * T::BYTES);
        let offset = |byte| start.wrapping_add(byte as u64) & op.address_mask();
        for byte in bytes() {
            cpu.probe_element::<u8>(op.segment, offset(byte))?;
        }
        return bytes().try_for_each(|byte| cpu.write(p, op.segment, offset(byte), values[byte]));
    }
    for n in elements() {
        cpu.probe_element::<T>(op.segment, offset(n))?;
    }
    elements().try_for_each(|n| cpu.write(p, op.segment, offset(n), element::<T>(&values, n)))
}

/// VGATHER and VPGATHER with element type `T` and index type `I`. If an element faults, the earlier
/// elements stay loaded and their mask elements are cleared, so that a restart resumes at the
/// faulting element. Intel SDM volume 2, VGATHERDPS.
fn gather<T: Width, I: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.check_vex(Vex::Vector)?;
    let mut gathered = cpu.vector(op.r0);
    let (indices, mut mask) = (cpu.vector(op.r1), cpu.vector(op.r2));
    let (start, elements) = (cpu.offset(op), usize::from(op.size));
    for n in 0..elements {
        if is_set::<T>(&mask, n) {
            let index = element::<I>(&indices, n).to_i64().cast_unsigned();
            let offset = start.wrapping_add(index << (op.scale & 3)) & op.address_mask();
            match cpu.read_unaligned(p, op.segment, offset) {
                Ok(value) => set_element::<T>(&mut gathered, n, value),
                Err(fault) => {
                    cpu.set_vector(op.r0, &gathered);
                    cpu.set_vector(op.r2, &mask);
                    // The restart skips the elements that have been read.
                    cpu.instruction.devices.clear();
                    return Err(fault);
                }
            }
        }
        set_element(&mut mask, n, T::default());
    }
    gathered[elements * T::BYTES..].fill(0);
    cpu.set_vector(op.r0, &gathered);
    cpu.set_vector(op.r2, &[0; 32]);
    Ok(())
}

impl Cpu {
    /// Returns whether alignment checking is enabled. Vector elements must not raise #AC, so they
    /// are accessed byte by byte in that case.
    fn checks_alignment(&self) -> bool {
        self.cpl == 3 && self.flags & AC != 0 && self.system.cr0 & CR0_AM != 0
    }

    /// Checks that an element could be written.
    fn probe_element<T: Width>(&mut self, segment: u8, offset: u64) -> Result {
        let linear = self.linear(segment, offset, T::BYTES, Kind::Write)?;
        self.probe(linear, T::BYTES, Kind::Write, segment)
    }

    fn read_unaligned<T: Width>(
        &mut self,
        p: &mut dyn Platform,
        segment: u8,
        offset: u64,
    ) -> Result<T> {
        if !self.checks_alignment() {
            return self.read(p, segment, offset);
        }
        let mut bytes = [0; 8];
        for (n, byte) in (0..).zip(&mut bytes[..T::BYTES]) {
            *byte = self.read(p, segment, offset.wrapping_add(n))?;
        }
        Ok(T::from_bytes(&bytes))
    }
}
