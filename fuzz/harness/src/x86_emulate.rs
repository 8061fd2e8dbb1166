//! Compares the emulator of single instructions with a whole vCPU. A failed instruction must leave
//! the registers unchanged.

use std::cell::RefCell;
use std::convert::Infallible;

use ::x86_emulate::{Access, Emulator, Error, MemoryError, Pages, Progress, State, Translate};
use arbitrary::{Result, Unstructured};
use iced_x86::{Decoder, DecoderOptions};

use crate::Reached;
use crate::image::Image;
use crate::x86::guest::{Guest, Mode, PAGE_TABLES};
use crate::x86::vcpu::{Model, Settings};

thread_local! {
    static EMULATOR: RefCell<Emulator> = RefCell::new(Emulator::new().expect("executable memory"));
}

const GOALS: &[&str] = &[
    "instruction compared",
    "memory written",
    "exception",
    "unsupported instruction",
];

/// Emulates the instructions that `data` describes.
pub fn x86_emulate(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, compare)
}

fn compare(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let mode = *u.choose(&Mode::WEIGHTED)?;
    // The emulator fetches the bytes that the VMM does not supply.
    let supplied = u.int_in_range(0..=15)?;
    let mut guest = Guest::new(host_model(), mode, *u.choose(&[0, 3])?);
    guest.load_program(u)?;
    let mut start = guest.start;
    start.ticks = 1;
    let mapped = usize::try_from(PAGE_TABLES).expect("small");
    for &rip in guest.instructions.iter().take(4) {
        start.state.registers.rip = rip;
        let cpu = &start.state;
        let mut state = State::new(cpu.registers, cpu.segments, cpu.cr0, cpu.efer);
        (state.cr4, state.vectors) = (cpu.cr4, Some(cpu.fx));
        let mut pages = Pages(Image(start.memory.bytes(0, mapped).to_vec()));
        let code = start.memory.bytes(rip, 15);
        let result = EMULATOR.with_borrow_mut(|emulator| {
            emulator.execute(&mut state, &code[..supplied], &mut pages)
        });
        let Pages(Image(memory)) = pages;
        let is_written = memory != start.memory.bytes(0, mapped);
        reached.add("memory written", is_written);
        match result {
            Ok(Progress::Complete) => {
                let expected = host_model().run(&start, Settings::INTERPRETED);
                // One tick may cover only a part of a repeated string instruction.
                if expected.cpu.partial_reps == 0 {
                    assert_eq!(state.registers, expected.cpu.state.registers, "{code:x?}");
                    assert_eq!(state.vectors, Some(expected.cpu.state.fx), "{code:x?}");
                    assert!(memory == expected.memory.bytes(0, mapped), "{code:x?}");
                    reached.add("instruction compared", true);
                }
            }
            Ok(_) => assert_eq!(state.registers.rip, rip, "{code:x?}"),
            Err(Error::Unsupported) => {
                assert!(state.registers == cpu.registers && !is_written, "{code:x?}");
                reached.add("unsupported instruction", true);
            }
            Err(error) => {
                let instruction = Decoder::new(mode.bits(), code, DecoderOptions::NONE).decode();
                assert!(
                    state.registers == cpu.registers || instruction.is_string_instruction(),
                    "{code:x?}"
                );
                reached.add("exception", matches!(error, Error::Exception(_)));
            }
        }
    }
    Ok(())
}

/// The emulator follows the host's vendor. Only AMD's designs have `SSE4a`.
fn host_model() -> Model {
    match is_x86_feature_detected!("sse4a") {
        true => Model::Amd,
        false => Model::Intel,
    }
}

impl Translate for Image {
    type Error = Infallible;

    fn translate(&mut self, address: u64, _: Access) -> Result<u64, MemoryError<Infallible>> {
        if address < self.0.len() as u64 {
            Ok(address)
        } else {
            Err(MemoryError::PageFault {
                address,
                error_code: 0,
            })
        }
    }

    fn read(&mut self, address: u64, bytes: &mut [u8]) -> Result<(), Infallible> {
        bytes.copy_from_slice(self.bytes(address, bytes.len()));
        Ok(())
    }

    fn write(&mut self, address: u64, bytes: &[u8]) -> Result<(), Infallible> {
        self.set_bytes(address, bytes);
        Ok(())
    }
}
