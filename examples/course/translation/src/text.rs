//! The result as text: each instruction and its translation.

use comfy_table::{Table, presets};
use iced_x86::{
    Decoder, DecoderOptions, Formatter, Instruction, IntelFormatter, OpKind, Register,
    SymbolResolver, SymbolResult,
};
use machine::x86_dbt::jit::{Translation, Treatment};

/// The output: a description, and blocks of code.
pub(crate) struct Listing {
    pub(crate) summary: String,
    pub(crate) blocks: Vec<Block>,
}

/// A block with its title.
pub(crate) struct Block {
    pub(crate) title: String,
    pub(crate) rows: Vec<Row>,
}

/// An instruction of the guest, or a step for the whole block, with its host code.
pub(crate) struct Row {
    pub(crate) guest: String,
    pub(crate) how: String,
    pub(crate) host: Vec<String>,
    pub(crate) rare: Vec<String>,
}

impl Row {
    pub(crate) fn host(&self, with_rare: bool) -> String {
        let rare = self.rare.iter().filter(|_| with_rare);
        let lines: Vec<_> = self.host.iter().chain(rare).map(String::as_str).collect();
        lines.join("\n")
    }
}

impl Block {
    pub(crate) fn new(title: String, translation: &Translation) -> Self {
        let code = |number: Option<usize>, is_rare| {
            let all = translation.host.iter();
            let own = all.filter(|code| {
                code.instruction == number && (code.is_rare || code.is_later_turn) == is_rare
            });
            let lines = own.flat_map(|code| match code.leads_to {
                Some(target) => vec![format!("jmp host code of {target:#x}")],
                None => host(&code.bytes),
            });
            lines.collect::<Vec<_>>()
        };
        let mut rip = translation.rip;
        let instructions = translation.guest.iter().zip(0..);
        let rows = instructions.map(|(guest, number)| {
            let i = Decoder::with_ip(translation.bits, &guest.bytes, rip, DecoderOptions::NONE)
                .decode();
            rip = match is_followed(translation, number, &i) {
                true => i.near_branch_target(),
                false => i.next_ip(),
            };
            Row {
                guest: format!("{:x}: {}", i.ip(), formatted(&i, None)),
                how: how(guest.treatment, &i),
                host: code(Some(number), false),
                rare: code(Some(number), true),
            }
        });
        let whole = Row {
            guest: String::new(),
            how: "for all of the block".into(),
            host: code(None, false),
            rare: code(None, true),
        };
        Self {
            title,
            rows: [whole].into_iter().chain(rows).collect(),
        }
    }
}

/// Whether the block continues at the target of `i`, its instruction with this number. For a
/// branch, the host code then leaves the block if it is not taken.
fn is_followed(translation: &Translation, number: usize, i: &Instruction) -> bool {
    let mut pieces = translation.host.iter();
    let leaves_if_untaken =
        pieces.any(|code| code.instruction == Some(number) && code.leads_to == Some(i.next_ip()));
    i.is_jmp_short_or_near() || i.is_jcc_short_or_near() && leaves_if_untaken
}

pub(crate) fn table(block: &Block, with_rare: bool) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["guest", "becomes", "host"]);
    for row in &block.rows {
        table.add_row([&row.guest, &row.how, &row.host(with_rare)]);
    }
    table
}

fn host(bytes: &[u8]) -> Vec<String> {
    let decoder = Decoder::with_ip(64, bytes, 0, DecoderOptions::NONE);
    let lines = decoder.into_iter().map(|i| {
        // The address of the code and its jump targets within the block do not matter.
        if i.is_jcc_short_or_near() || i.is_jmp_short_or_near() {
            let mnemonic = format!("{:?}", i.mnemonic()).to_lowercase();
            return format!("{mnemonic} further on");
        }
        formatted(&i, Some(Box::new(Words)))
    });
    in_short(&lines.collect::<Vec<_>>())
}

/// Describes how an instruction is translated, with the literature's names for three of the
/// methods.
fn how(treatment: Treatment, i: &Instruction) -> String {
    match treatment {
        Treatment::Same => format!("IDENT: {treatment}"),
        Treatment::Linked if i.is_jcc_short_or_near() => format!("JCC: {treatment}"),
        Treatment::Adapted => format!("SIMULATE: {treatment}"),
        _ => treatment.to_string(),
    }
}

/// Abbreviates a listing: one line replaces each sequence that saves the guest's flags.
fn in_short(lines: &[String]) -> Vec<String> {
    let (mut short, mut rest) = (Vec::new(), lines);
    while let [first, others @ ..] = rest {
        if rest.starts_with(&SAVES_FLAGS.map(str::to_owned)) {
            short.push("(saves the flags)".to_owned());
            rest = &rest[SAVES_FLAGS.len()..];
        } else {
            short.push(first.clone());
            rest = others;
        }
    }
    short
}

const SAVES_FLAGS: [&str; 5] = [
    "mov r15,rax",
    "lahf",
    "seto al",
    "mov [rsp+flags],rax",
    "mov rax,r15",
];

fn formatted(i: &Instruction, names: Option<Box<dyn SymbolResolver>>) -> String {
    let mut formatter = IntelFormatter::with_options(names, None);
    let options = formatter.options_mut();
    options.set_hex_prefix("0x");
    options.set_hex_suffix("");
    options.set_uppercase_hex(false);
    options.set_small_hex_numbers_in_decimal(true);
    options.set_show_symbol_address(false);
    options.set_branch_leading_zeros(false);
    options.set_show_branch_size(false);
    let mut text = String::new();
    formatter.format(i, &mut text);
    text
}

/// Names of the values that host code has in memory at RSP.
struct Words;

impl SymbolResolver for Words {
    fn symbol(
        &mut self,
        i: &Instruction,
        _: u32,
        operand: Option<u32>,
        address: u64,
        _: u32,
    ) -> Option<SymbolResult<'_>> {
        let is_field = i.op_kind(operand?) == OpKind::Memory && i.memory_base() == Register::RSP;
        let name = is_field.then(|| Translation::name_of(address));
        Some(SymbolResult::with_str(address, name??))
    }
}
