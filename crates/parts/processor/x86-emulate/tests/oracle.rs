//! Compares the emulator with the host's processor, in random cases of every instruction that it
//! supports.
//!
//! `SOFTMETAL_ORACLE_CASES=180` makes a million cases; `SOFTMETAL_ORACLE_SEED` sets the seed.

#![expect(
    clippy::cast_possible_truncation,
    reason = "registers and their parts are reinterpreted throughout"
)]

use iced_x86::Mnemonic;
use x86_emulate::{Emulator, Error, Memory, MemoryError, Registers, Segment};
use x86_oracle::case::{
    CODE, DATA, Event, FLAGS_FIXED, Mode, Outcome, PAGE, STACK, State, Subject,
};
use x86_oracle::run::{self, Effort};
use x86_oracle::{compare, segments};

/// The code, data and stack pages of a test case, with the access rights of a user program.
struct Pages {
    code: [u8; PAGE],
    data: [u8; PAGE],
    stack: [u8; PAGE],
}

// Bits of a page fault's error code (Intel SDM volume 3, 4.7).
const PRESENT: u32 = 1;
const WRITE: u32 = 1 << 1;
const USER: u32 = 1 << 2;

impl Pages {
    fn byte(&mut self, address: u64, writes: bool) -> Result<&mut u8, MemoryError<()>> {
        let is_code = (CODE..CODE + PAGE as u64).contains(&address);
        let fault = MemoryError::PageFault {
            address,
            error_code: USER | if writes { WRITE } else { 0 } | if is_code { PRESENT } else { 0 },
        };
        let pages = [(DATA, &mut self.data), (STACK, &mut self.stack)];
        let code = (!writes).then_some((CODE, &mut self.code));
        let mut found = pages.into_iter().chain(code).filter_map(|(start, page)| {
            let offset = usize::try_from(address.wrapping_sub(start)).ok()?;
            page.get_mut(offset)
        });
        found.next().ok_or(fault)
    }
}

impl Memory for Pages {
    type Error = ();

    fn read(&mut self, address: u64, bytes: &mut [u8]) -> Result<(), MemoryError<()>> {
        for (i, byte) in (0..).zip(bytes) {
            *byte = *self.byte(address.wrapping_add(i), false)?;
        }
        Ok(())
    }

    fn write(&mut self, address: u64, bytes: &[u8]) -> Result<(), MemoryError<()>> {
        for i in 0..bytes.len() as u64 {
            self.check_write(address.wrapping_add(i))?;
        }
        for (i, byte) in (0..).zip(bytes) {
            *self.byte(address.wrapping_add(i), true)? = *byte;
        }
        Ok(())
    }

    fn check_write(&mut self, address: u64) -> Result<(), MemoryError<()>> {
        self.byte(address, true).map(|_| ())
    }
}

/// The lowest address at which an operand can cross the 4 GiB boundary.
const LAST: u64 = (1 << 32) - 15;

struct EmulatorSubject(Emulator);

impl Subject for EmulatorSubject {
    fn step(&mut self, case: &State) -> Option<Outcome> {
        let registers = Registers {
            gpr: case.gpr,
            rip: case.rip,
            rflags: case.rflags | FLAGS_FIXED,
        };
        let [cs, ss, ds, es, fs, gs] = case.selectors.map(segment);
        let mut segments = [es, cs, ss, ds, fs, gs];
        if case.mode == Mode::Long {
            segments[5].base = case.gs_base;
        }
        let mut state = x86_emulate::State::new(registers, segments, 0x8005_0033, 0xd01);
        state.vectors = Some(case.fx);
        let mut memory = Pages {
            code: [0xcc; PAGE],
            data: case.data,
            stack: case.stack,
        };
        let at = (case.code_address() - CODE) as usize;
        memory.code[at..at + case.len].copy_from_slice(case.bytes());
        let mut outcome = case.unchanged();
        match self.0.execute(&mut state, case.bytes(), &mut memory) {
            Ok(_) => {}
            // Skip a faulting POPA, after which the host has already loaded some of the registers.
            Err(Error::Exception(_))
                if matches!(
                    compare::decode(case).mnemonic(),
                    Mnemonic::Popa | Mnemonic::Popad
                ) =>
            {
                return None;
            }
            // #GP or #PF: the manual does not specify which fault an access across the 4 GiB
            // boundary raises.
            Err(Error::Exception(exception))
                if exception
                    .address
                    .is_some_and(|at| (LAST..1 << 32).contains(&at)) =>
            {
                return None;
            }
            Err(Error::Exception(exception)) => {
                outcome.event = Event::Exception {
                    vector: exception.vector as u8,
                    error_code: exception.error_code.unwrap_or(0),
                    cr2: exception.address.unwrap_or(0),
                };
            }
            Err(Error::Unsupported) => return None,
            Err(error) => panic!("{error:?}: {}", compare::describe(case)),
        }
        outcome.gpr = state.registers.gpr;
        outcome.rip = state.registers.rip;
        outcome.rflags = state.registers.rflags;
        outcome.fx = state.vectors?;
        (outcome.data, outcome.stack) = (memory.data, memory.stack);
        Some(outcome)
    }
}

/// The contents of a segment register after loading `selector`.
fn segment(selector: u16) -> Segment {
    let Some(described) = segments::segment(selector) else {
        return Segment {
            selector,
            ..Segment::default()
        };
    };
    Segment {
        selector,
        attributes: (described.descriptor() >> 40 & 0xf0ff) as u16,
        limit: described.limit,
        base: u64::from(described.base),
    }
}

#[test]
fn random_instructions_match_host() {
    let mut emulator = EmulatorSubject(Emulator::new().unwrap());
    let cases = run::cases(Effort::from_environment(1));
    let report = test_support::require!("single-step", run::compare_cases(&mut emulator, cases));
    eprintln!("{} cases of {} forms", report.cases, report.forms.len());
    report.assert_agreement();
    assert!(report.forms.len() > 1500, "{} forms", report.forms.len());
}
