//! Parses the text file that describes the page tables.

use guest_paging::arm;
use guest_paging::x86::{AccessKind, Context, Processor, Registers, Vendor};
use guest_paging::{ept, npt};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

/// The contents of a file.
#[derive(Debug)]
pub(crate) struct Tables {
    pub(crate) guest: Guest,
    pub(crate) stages: Vec<Stage>,
    /// Names of the formats in the file, the guest's first.
    pub(crate) formats: Vec<String>,
    pub(crate) gva: u64,
    pub(crate) kind: AccessKind,
    pub(crate) memory: GuestMemoryMmap,
}

/// The guest's own tables.
#[derive(Debug)]
pub(crate) enum Guest {
    X86(Box<Context>),
    Arm(arm::Context),
}

#[derive(Debug)]
pub(crate) enum Stage {
    Ept(Box<ept::Context>),
    Npt(Box<npt::Context>),
    Arm(arm::Context),
}

/// An error in a file, with its position. Lines and columns are counted from 1.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {reason}")]
pub(crate) struct ParseError {
    pub(crate) line: usize,
    pub(crate) column: usize,
    reason: String,
}

/// A word and its position.
#[derive(Clone, Copy)]
struct Word<'t> {
    text: &'t str,
    line: usize,
    column: usize,
}

impl Word<'_> {
    fn wrong(&self, reason: impl Into<String>) -> ParseError {
        ParseError {
            line: self.line,
            column: self.column,
            reason: reason.into(),
        }
    }

    fn number(&self) -> Result<u64, ParseError> {
        let parsed = match self.text.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16),
            None => self.text.parse(),
        };
        parsed.map_err(|_| self.wrong(format!("'{}' is not a number", self.text)))
    }
}

#[derive(Default)]
struct Draft<'t> {
    stages: Vec<(Word<'t>, u64)>,
    walk: Option<(u64, AccessKind)>,
}

pub(crate) fn parse(text: &str) -> Result<Tables, ParseError> {
    let memory =
        GuestMemoryMmap::from_ranges(&[(GuestAddress(0), MEMORY)]).expect("16 MiB can be mapped");
    let mut draft = Draft::default();
    let mut end = 1;
    for (line, content) in (1..).zip(text.lines()) {
        end = line;
        let words = words(line, content);
        if let Some(first) = words.first() {
            statement(&mut draft, &memory, *first, &words[1..])?;
        }
    }
    let missing = |reason: &str| ParseError {
        line: end,
        column: 1,
        reason: reason.to_owned(),
    };
    let (gva, kind) = draft.walk.ok_or_else(|| missing("no 'walk' in the file"))?;
    let formats = draft.stages.iter();
    let formats = formats.map(|(format, _)| format.text.to_owned()).collect();
    let (&(format, root), stages) = draft
        .stages
        .split_first()
        .ok_or_else(|| missing("no 'stage' in the file"))?;
    let guest = match (format.text, x86(format.text, root)) {
        (_, Some(registers)) => Guest::X86(Box::new(Context::new(&PROCESSOR, &registers))),
        (ARM, _) => Guest::Arm(arm_stage_1(root)),
        _ => return Err(format.wrong("the guest cannot use this format")),
    };
    Ok(Tables {
        guest,
        stages: stages
            .iter()
            .map(|(format, root)| stage(*format, *root))
            .collect::<Result<_, _>>()?,
        formats,
        gva,
        kind,
        memory,
    })
}

fn words(line: usize, content: &str) -> Vec<Word<'_>> {
    let content = content.split('#').next().unwrap_or_default();
    content
        .split_whitespace()
        .map(|text| Word {
            text,
            line,
            // `text` is a part of `content`, so this is its offset in bytes.
            column: content[..text.as_ptr() as usize - content.as_ptr() as usize]
                .chars()
                .count()
                + 1,
        })
        .collect()
}

fn statement<'t>(
    draft: &mut Draft<'t>,
    memory: &GuestMemoryMmap,
    name: Word<'t>,
    arguments: &[Word<'t>],
) -> Result<(), ParseError> {
    let [one, two] = arguments else {
        return Err(match arguments.get(2) {
            Some(extra) => extra.wrong("one word too many"),
            None => name.wrong(format!("'{}' needs two words after it", name.text)),
        });
    };
    match name.text {
        "stage" if draft.stages.len() == DIMENSIONS_MAX => {
            return Err(name.wrong(format!("more than {DIMENSIONS_MAX} stages")));
        }
        "stage" => draft.stages.push((*one, two.number()?)),
        "walk" if draft.walk.is_some() => return Err(name.wrong("a second 'walk'")),
        "walk" => draft.walk = Some((one.number()?, kind(two)?)),
        "entry32" => {
            let value = u32::try_from(two.number()?).map_err(|_| two.wrong("more than 32 bits"))?;
            let at = GuestAddress(aligned(one, 4)?);
            memory
                .write_obj(value, at)
                .map_err(|_| one.wrong("not below 16 MiB"))?;
        }
        "entry64" => {
            let at = GuestAddress(aligned(one, 8)?);
            memory
                .write_obj(two.number()?, at)
                .map_err(|_| one.wrong("not below 16 MiB"))?;
        }
        other => {
            return Err(name.wrong(format!(
                "'{other}' is not one of stage, walk, entry32, entry64"
            )));
        }
    }
    Ok(())
}

fn aligned(word: &Word<'_>, size: u64) -> Result<u64, ParseError> {
    let address = word.number()?;
    if address.is_multiple_of(size) {
        Ok(address)
    } else {
        Err(word.wrong(format!("not a multiple of {size}")))
    }
}

fn kind(word: &Word<'_>) -> Result<AccessKind, ParseError> {
    match word.text {
        "read" => Ok(AccessKind::Read),
        "write" => Ok(AccessKind::Write),
        "fetch" => Ok(AccessKind::Fetch),
        _ => Err(word.wrong("not one of read, write, fetch")),
    }
}

fn stage(format: Word<'_>, root: u64) -> Result<Stage, ParseError> {
    let levels = match format.text {
        "ept4" => 4,
        "ept5" => 5,
        ARM => return Ok(Stage::Arm(arm_stage_2(root))),
        other => {
            let registers = x86(other, root).ok_or_else(|| {
                format.wrong("not one of legacy, 4-level, 5-level, ept4, ept5, arm")
            })?;
            return Ok(Stage::Npt(Box::new(
                npt::Context::new(&PROCESSOR, &registers).expect("CR0.PG is set"),
            )));
        }
    };
    let eptp = root & !0xfff | (levels - 1) << 3 | 1 << 6;
    Ok(Stage::Ept(Box::new(
        ept::Context::new(&CAPABILITIES, eptp).expect("the EPTP selects 4 or 5 levels"),
    )))
}

fn x86(format: &str, root: u64) -> Option<Registers> {
    let (cr4, efer) = match format {
        "legacy" => (0, 0),
        "4-level" => (1 << 5, 0xd00),
        "5-level" => (1 << 5 | 1 << 12, 0xd00),
        _ => return None,
    };
    Some(Registers {
        cr0: 1 << 31 | 1 << 16 | 1,
        cr3: root,
        cr4,
        efer,
        ..Registers::default()
    })
}

/// Arm tables with 4 levels and 4 KiB pages, without hardware updates of the flags.
const ARM: &str = "arm";

/// TSZ for 48-bit addresses, and IPS or PS for the same.
const ARM_INPUT_SIZE: u64 = 16;
const ARM_OUTPUT_SIZE: u64 = 5;

fn arm_stage_1(root: u64) -> arm::Context {
    let registers = arm::Registers {
        sctlr: 1,
        tcr: ARM_OUTPUT_SIZE << 32 | ARM_INPUT_SIZE,
        ttbr0: root,
        ttbr1: 0,
    };
    arm::Context::new(&registers).expect("the tables are little-endian")
}

fn arm_stage_2(root: u64) -> arm::Context {
    const FOUR_LEVELS: u64 = 2 << 6;
    arm::Context::stage_2(&arm::Stage2Registers {
        vtcr: ARM_OUTPUT_SIZE << 16 | FOUR_LEVELS | ARM_INPUT_SIZE,
        vttbr: root,
    })
}

pub(crate) const MEMORY: usize = 16 << 20;
const DIMENSIONS_MAX: usize = 4;
const PROCESSOR: Processor = Processor {
    vendor: Vendor::Intel,
    maxphyaddr: 46,
    gib_pages: true,
    pse36: true,
};
const CAPABILITIES: ept::Capabilities = ept::Capabilities {
    maxphyaddr: 46,
    execute_only: true,
    mib_pages: true,
    gib_pages: true,
    mode_based_execute: false,
};

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn parse_error_has_line_and_column() {
        for (text, line, column) in [
            ("stage legacy 0x1000\n  walk 0x10 jump", 2, 13),
            ("entry32 0x1001 0", 1, 9),
            ("entry32 0x1000 0x100000000", 1, 16),
            ("entry64 0x1000000 0", 1, 9),
            ("stage ept4 0\nwalk 0 read", 1, 7),
            ("walk 0 read # but no stage", 1, 1),
            ("\u{fc}\u{fc} 1 zwei", 1, 1),
            ("stage 4-level 0 more", 1, 17),
        ] {
            let wrong = parse(text).unwrap_err();
            assert_eq!(
                (wrong.line, wrong.column),
                (line, column),
                "{text}: {wrong}"
            );
        }
    }
}
