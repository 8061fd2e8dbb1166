//! eBPF programs that applications load into the kernel. Each is checked once before it runs, so
//! that running it is safe.
//!
//! A program returns a value other than 0 for a packet that its application wants. It can read the
//! packet only with `LD_ABS` and `LD_IND`, whose bounds are checked at run time, and has 512 bytes
//! of stack. Jumps must lead forwards, so every program ends.

use rbpf::{EbpfVmRaw, ebpf};

/// A program that has been checked.
#[derive(Clone, Debug)]
pub(crate) struct Filter(Vec<u8>);

/// Why a program is rejected. Instructions are counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FilterError {
    #[error("its length is {0} bytes: expected 1 to {INSTRUCTIONS_MAX} instructions of 8 bytes")]
    Length(usize),
    #[error("instruction {at}: opcode {code:#04x} is not allowed in a filter")]
    Unknown { at: usize, code: u8 },
    #[error("instruction {0}: the jump leads backwards, so that the program might never end")]
    Loop(usize),
    #[error(
        "instruction {0}: the jump leads out of the program, or into the middle of an instruction"
    )]
    Astray(usize),
    #[error("instruction {at}: r{register} is not initialized on every path to it")]
    Unset { at: usize, register: u8 },
    #[error("instruction {0}: r10, the frame pointer, cannot be written")]
    FramePointer(usize),
    #[error("instruction {0}: the access is not within the 512 bytes of the stack")]
    Stack(usize),
    #[error("instruction {0}: a division by 0")]
    Division(usize),
    #[error("the program continues after its last instruction")]
    NoExit,
    #[error("the interpreter does not support one of the instructions")]
    Interpreter,
}

const INSTRUCTIONS_MAX: usize = 4096;
const STACK: i16 = 512;
const FRAME: u8 = 10;
/// R0, which contains the result of packet loads and calls.
const RESULT: u8 = 0;

/// Registers that have been written, one bit each.
type RegisterSet = u16;

impl Filter {
    pub(crate) fn check(code: &[u8]) -> Result<Self, FilterError> {
        let count = code.len() / ebpf::INSN_SIZE;
        if !code.len().is_multiple_of(ebpf::INSN_SIZE) || !(1..=INSTRUCTIONS_MAX).contains(&count) {
            return Err(FilterError::Length(code.len()));
        }
        // For each instruction, the locations initialized on all paths to it; `None` if it is
        // unreachable.
        let mut known: Vec<Option<RegisterSet>> = vec![None; count + 1];
        known[0] = Some(1 << FRAME);
        let mut at = 0;
        while at < count {
            let instruction = ebpf::get_insn(code, at);
            // The second half of a 64-bit load.
            let width = if instruction.opc == ebpf::LD_DW_IMM {
                2
            } else {
                1
            };
            if let Some(set) = known[at] {
                let checked = Step {
                    at,
                    instruction,
                    set,
                };
                for (next, set) in checked.check(width)?.into_iter().flatten() {
                    let place = known.get_mut(next).ok_or(FilterError::Astray(at))?;
                    *place = Some(place.map_or(set, |before| before & set));
                }
            }
            if width == 2 && known.get(at + 1).is_some_and(Option::is_some) {
                return Err(FilterError::Astray(at));
            }
            at += width;
        }
        if known[count].is_some() {
            return Err(FilterError::NoExit);
        }
        match EbpfVmRaw::new(Some(code)) {
            Ok(_) => Ok(Self(code.to_vec())),
            Err(_) => Err(FilterError::Interpreter),
        }
    }

    /// Returns whether the application wants the packet. Reading far after its end means no.
    pub(crate) fn wants(&self, packet: &[u8]) -> bool {
        // The interpreter accesses 8 bytes even when it reads one, so the packet is followed by
        // zeros.
        let mut packet = [packet, &[0; 7]].concat();
        let machine = EbpfVmRaw::new(Some(&self.0));
        let answer = machine.and_then(|machine| machine.execute_program(&mut packet));
        answer.is_ok_and(|answer| answer != 0)
    }
}

/// Checks an instruction, given the locations initialized before it.
struct Step {
    at: usize,
    instruction: ebpf::Insn,
    set: RegisterSet,
}

/// An instruction's successors, each with the locations initialized there.
type Successors = [Option<(usize, RegisterSet)>; 2];

impl Step {
    fn read(&self, register: u8) -> Result<(), FilterError> {
        if self.set >> (register & 15) & 1 != 0 {
            return Ok(());
        }
        let at = self.at;
        Err(FilterError::Unset { at, register })
    }

    fn written(&self, register: u8) -> Result<RegisterSet, FilterError> {
        if register >= FRAME {
            return Err(FilterError::FramePointer(self.at));
        }
        Ok(self.set | 1 << register)
    }

    /// Checks an access to the stack, with this length at `base`.
    fn on_stack(&self, base: u8) -> Result<(), FilterError> {
        let size = match self.instruction.opc & 0x18 {
            ebpf::BPF_W => 4,
            ebpf::BPF_H => 2,
            ebpf::BPF_B => 1,
            _ => 8,
        };
        let offset = self.instruction.off;
        let is_inside = base == FRAME && (-STACK..=-size).contains(&offset);
        if is_inside {
            Ok(())
        } else {
            Err(FilterError::Stack(self.at))
        }
    }

    fn check(&self, width: usize) -> Result<Successors, FilterError> {
        const FROM_REGISTER: u8 = 0x08;
        let ebpf::Insn {
            opc, dst, src, imm, ..
        } = self.instruction;
        let (at, next) = (self.at, self.at + width);
        let unknown = Err(FilterError::Unknown { at, code: opc });
        let on = |set: RegisterSet| Ok([Some((next, set)), None]);
        match opc & 7 {
            ebpf::BPF_LD => match opc & 0xe0 {
                _ if opc == ebpf::LD_DW_IMM => on(self.written(dst)?),
                ebpf::BPF_ABS => on(self.written(RESULT)?),
                ebpf::BPF_IND => {
                    self.read(src)?;
                    on(self.written(RESULT)?)
                }
                _ => unknown,
            },
            ebpf::BPF_LDX => {
                self.on_stack(src)?;
                on(self.written(dst)?)
            }
            ebpf::BPF_ST => {
                self.on_stack(dst)?;
                on(self.set)
            }
            ebpf::BPF_STX => {
                self.read(src)?;
                self.on_stack(dst)?;
                on(self.set)
            }
            ebpf::BPF_ALU | ebpf::BPF_ALU64 => {
                let operation = opc & 0xf0;
                let divides = matches!(operation, ebpf::BPF_DIV | ebpf::BPF_MOD);
                if operation > ebpf::BPF_END {
                    return unknown;
                }
                if divides && opc & FROM_REGISTER == 0 && imm == 0 {
                    return Err(FilterError::Division(at));
                }
                if opc & FROM_REGISTER != 0 && operation != ebpf::BPF_END {
                    self.read(src)?;
                }
                if operation != ebpf::BPF_MOV {
                    self.read(dst)?;
                }
                on(self.written(dst)?)
            }
            // The instruction classes JMP and JMP32.
            _ => self.jump(next),
        }
    }

    fn jump(&self, next: usize) -> Result<Successors, FilterError> {
        const FROM_REGISTER: u8 = 0x08;
        let ebpf::Insn {
            opc, dst, src, off, ..
        } = self.instruction;
        if opc == ebpf::EXIT {
            self.read(RESULT)?;
            return Ok([None, None]);
        }
        if opc == ebpf::CALL || opc & 0xf0 > 0xd0 {
            return Err(FilterError::Unknown {
                at: self.at,
                code: opc,
            });
        }
        let distance = usize::try_from(off).map_err(|_| FilterError::Loop(self.at))?;
        let target = Some((next + distance, self.set));
        if opc == ebpf::JA {
            return Ok([target, None]);
        }
        self.read(dst)?;
        if opc & FROM_REGISTER != 0 {
            self.read(src)?;
        }
        Ok([Some((next, self.set)), target])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<Filter, FilterError> {
        Filter::check(&rbpf::assembler::assemble(text).unwrap())
    }

    #[test]
    fn unsafe_filter_is_rejected_with_location() {
        let refused = [
            ("mov r0, 1\nja -2\nexit", FilterError::Loop(1)),
            ("mov r0, 1\nja +1\nexit", FilterError::NoExit),
            ("mov r0, 1\nja +7\nexit", FilterError::Astray(1)),
            (
                "mov r0, r3\nexit",
                FilterError::Unset { at: 0, register: 3 },
            ),
            ("exit", FilterError::Unset { at: 0, register: 0 }),
            // Written on only one path.
            (
                "ldabsb 0\njeq r0, 1, +1\nmov r2, 1\nmov r0, r2\nexit",
                FilterError::Unset { at: 3, register: 2 },
            ),
            ("mov r10, 1\nmov r0, 1\nexit", FilterError::FramePointer(0)),
            ("mov r1, 1\nldxdw r0, [r1+0]\nexit", FilterError::Stack(1)),
            (
                "mov r1, 1\nstxdw [r10-520], r1\nmov r0, 1\nexit",
                FilterError::Stack(1),
            ),
            ("mov r0, 1\ndiv r0, 0\nexit", FilterError::Division(1)),
            (
                "mov r0, 1\ncall 1\nexit",
                FilterError::Unknown { at: 1, code: 0x85 },
            ),
        ];
        for (text, reason) in refused {
            assert_eq!(check(text).unwrap_err(), reason, "{text}");
        }
        assert_eq!(Filter::check(&[0; 7]).unwrap_err(), FilterError::Length(7));
        // mov r0, 1, and a byte swap that the interpreter does not support yet.
        let newer = [0xb7, 0, 0, 0, 1, 0, 0, 0, 0xd7, 0, 0, 0, 16, 0, 0, 0];
        let newer = [&newer[..], &[0x95, 0, 0, 0, 0, 0, 0, 0]].concat();
        assert_eq!(Filter::check(&newer).unwrap_err(), FilterError::Interpreter);
    }

    #[test]
    fn filter_selects_packets_by_content() {
        let text = "ldabsh 2\nstxdw [r10-8], r0\nldxdw r3, [r10-8]\nmov r0, 0\njne r3, 0x3500, +1\nmov r0, 1\nexit";
        let filter = check(text).unwrap();
        assert!(filter.wants(&[0, 0, 0, 0x35]));
        assert!(!filter.wants(&[0, 0, 0, 0x36]));
        assert!(!filter.wants(&[0, 0]), "zeros");
        let far = check("ldabsb 20\nmov r0, 1\nexit").unwrap();
        assert!(far.wants(&[0; 21]));
        assert!(!far.wants(&[0; 13]), "too short");
    }
}
