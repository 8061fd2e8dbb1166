//! Serializes a complete configuration space, for VMMs that rebuild their devices from a snapshot
//! alone.

use crate::bar::BarKind;
use crate::bus_master::take_saved_hold;
use crate::config_space::{ConfigSpace, Header};
use crate::registers::*;

/// The serialized form of a [`ConfigSpace`]; untrusted until it is converted.
#[derive(serde::Serialize, serde::Deserialize)]
// Keep the serialized name fixed, because some formats store the name of the type.
#[serde(rename = "Whole")]
pub(crate) struct SerializedSpace {
    bytes: Vec<u8>,
    writable: Vec<u8>,
    clear_by_one: Vec<u8>,
    by_device: Vec<u8>,
    bars: [Option<(BarKind, u64)>; 6],
    bar_written: [u32; 6],
    rom: Option<u32>,
    next_capability: u16,
    last_link: u8,
    last_extended: Option<u16>,
    next_extended: u16,
    reset_by: Option<(u8, u16)>,
}

/// Saved data that does not describe a valid PCI function.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("saved configuration space: its {0} cannot be those of a function")]
pub(crate) struct Invalid(&'static str);

impl From<ConfigSpace> for SerializedSpace {
    fn from(space: ConfigSpace) -> Self {
        // These conversions cannot fail: offsets are within 4 KiB, and the configuration space
        // itself checks those that must fit in a byte.
        let short = |offset: usize| u16::try_from(offset).unwrap_or(u16::MAX);
        let byte = |offset: usize| u8::try_from(offset).unwrap_or(u8::MAX);
        Self {
            bytes: space.saved_bytes(),
            writable: space.writable,
            clear_by_one: space.clear_by_one,
            by_device: space.by_device,
            bars: space.bars,
            bar_written: space.bar_written,
            rom: space.rom,
            next_capability: short(space.next_capability),
            last_link: byte(space.last_link),
            last_extended: space.last_extended.map(short),
            next_extended: short(space.next_extended),
            reset_by: space.reset_by.map(|(register, bit)| (byte(register), bit)),
        }
    }
}

impl TryFrom<SerializedSpace> for ConfigSpace {
    type Error = Invalid;

    fn try_from(whole: SerializedSpace) -> Result<Self, Invalid> {
        let length = whole.bytes.len();
        let masks = [&whole.writable, &whole.clear_by_one, &whole.by_device];
        let is_length = length == SIZE || length == EXTENDED_SIZE;
        ensure_valid_field(
            is_length && masks.iter().all(|mask| mask.len() == length),
            "bytes",
        )?;
        let is_bridge = whole.bytes[HEADER_TYPE] & !MULTI_FUNCTION == BRIDGE;
        let mut space = match is_bridge {
            true => Self::new_bridge(Header::default()),
            false => Self::new(Header::default()),
        };
        for (index, bar) in whole.bars.iter().enumerate() {
            if let &Some((kind, size)) = bar {
                let added = space.add_bar(index, kind, size);
                ensure_valid_field(added.is_ok(), "base address registers")?;
            }
        }
        if let Some(size) = whole.rom {
            ensure_valid_field(space.add_rom(size).is_ok(), "expansion ROM")?;
        }
        let last_extended = whole.last_extended.map(usize::from);
        let is_list = usize::from(whole.next_capability) <= SIZE
            && (SIZE..=EXTENDED_SIZE).contains(&whole.next_extended.into())
            && last_extended.is_none_or(|at| (SIZE..length.saturating_sub(3)).contains(&at));
        ensure_valid_field(is_list, "capabilities")?;
        // A BAR's read-only bits encode its type and size, so they must match.
        let (registers, rom) = if is_bridge { (2, BRIDGE_ROM) } else { (6, ROM) };
        let mut addresses = (BAR_0..BAR_0 + 4 * registers).chain(rom..rom + 4);
        let are_right = addresses.all(|at| {
            let fixed = !space.writable[at];
            whole.writable[at] == !fixed && (whole.bytes[at] ^ space.bytes[at]) & fixed == 0
        });
        ensure_valid_field(are_right, "addresses")?;
        let is_register = whole.reset_by.is_none_or(|(at, _)| at < u8::MAX);
        ensure_valid_field(is_register, "reset register")?;
        space.bytes = whole.bytes;
        space.holds_messages = take_saved_hold(&mut space.bytes).map_err(|_| Invalid("bytes"))?;
        space.writable = whole.writable;
        space.clear_by_one = whole.clear_by_one;
        space.by_device = whole.by_device;
        space.bar_written = whole.bar_written;
        space.next_capability = whole.next_capability.into();
        space.last_link = whole.last_link.into();
        space.last_extended = last_extended;
        space.next_extended = whole.next_extended.into();
        space.reset_by = whole.reset_by.map(|(at, bit)| (at.into(), bit));
        Ok(space)
    }
}

fn ensure_valid_field(holds: bool, part: &'static str) -> Result<(), Invalid> {
    if holds { Ok(()) } else { Err(Invalid(part)) }
}
