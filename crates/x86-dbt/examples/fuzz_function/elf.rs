//! Loads an x86-64 shared library without loading its dependencies or running its constructors.

use std::collections::BTreeMap;
use std::error::Error;

use object::elf::{
    PF_W, PF_X, R_X86_64_64, R_X86_64_GLOB_DAT, R_X86_64_JUMP_SLOT, R_X86_64_RELATIVE,
    STT_GNU_IFUNC,
};
use object::{
    Architecture, Object, ObjectKind, ObjectSegment, ObjectSymbol, ObjectSymbolTable,
    RelocationFlags, RelocationTarget, SegmentFlags, SymbolFlags,
};
use x86_dbt::emulator::{Guest, PAGE_SIZE, Protection};

const BASE: u64 = 0x5555_0000_0000;
/// Base of the placeholder addresses. Each imported symbol and each IFUNC resolves to its own
/// unmapped page in this range.
pub(crate) const IMPORTS: u64 = 0x6000_0000_0000;

/// Returns whether `symbol` is an IFUNC. Its address then points to a resolver, not to the function
/// itself.
fn is_ifunc(symbol: &object::Symbol<'_, '_>) -> bool {
    matches!(symbol.flags(), SymbolFlags::Elf { st_info, .. } if st_info.st_type() == STT_GNU_IFUNC)
}

/// Loads the library into `guest`, and returns the addresses of its exported and imported symbols.
pub(crate) fn load(
    guest: &mut Guest,
    bytes: &[u8],
) -> Result<BTreeMap<String, u64>, Box<dyn Error>> {
    let file = object::File::parse(bytes)?;
    let is_supported = (file.architecture(), file.kind())
        == (Architecture::X86_64, ObjectKind::Dynamic)
        && file.section_by_name(".relr.dyn").is_none();
    let table = file.dynamic_symbol_table().filter(|_| is_supported);
    let table = table.ok_or("not an x86-64 shared library with plain relocations")?;
    for segment in file.segments() {
        let has = |flag| match segment.flags() {
            SegmentFlags::Elf { p_flags, .. } => p_flags.contains(flag),
            _ => false,
        };
        let mut protection = Protection::READ;
        protection.set(Protection::WRITE, has(PF_W));
        protection.set(Protection::EXECUTE, has(PF_X));
        let start = BASE.wrapping_add(segment.address());
        let size = segment
            .size()
            .saturating_add(start % PAGE_SIZE + PAGE_SIZE - 1);
        guest.map(
            start - start % PAGE_SIZE,
            size - size % PAGE_SIZE,
            protection,
        )?;
        guest.write(start, segment.data()?)?;
    }
    let address = |symbol: &object::Symbol<'_, '_>| match symbol.is_undefined() || is_ifunc(symbol)
    {
        true => IMPORTS + symbol.index().0 as u64 * PAGE_SIZE,
        false => BASE.wrapping_add(symbol.address()),
    };
    let known = [
        R_X86_64_64,
        R_X86_64_GLOB_DAT,
        R_X86_64_JUMP_SLOT,
        R_X86_64_RELATIVE,
    ];
    for (offset, relocation) in file.dynamic_relocations().into_iter().flatten() {
        if !matches!(relocation.flags(), RelocationFlags::Elf { r_type } if known.contains(&r_type))
        {
            return Err(format!("unsupported relocation {:?}", relocation.flags()).into());
        }
        let target = match relocation.target() {
            RelocationTarget::Symbol(index) => address(&table.symbol_by_index(index)?),
            _ => BASE,
        };
        let value = target.wrapping_add_signed(relocation.addend());
        guest.write(BASE.wrapping_add(offset), &value.to_le_bytes())?;
    }
    table
        .symbols()
        .map(|symbol| Ok((symbol.name()?.to_owned(), address(&symbol))))
        .collect()
}
