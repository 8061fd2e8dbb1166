//! The PCI Express capability (PCI Express Base 5.0, 7.5.3), without optional features.

use crate::capability::CapabilityError;
use crate::config_space::ConfigSpace;

/// Adds the capability, version 2, of an endpoint with a link of 2.5 GT/s and one lane. Guests look
/// for extended configuration space only in functions with this capability.
///
/// # Errors
///
/// If the configuration space is full.
pub fn add_express(space: &mut ConfigSpace) -> Result<u8, CapabilityError> {
    let link = [
        (LINK_CAPABILITIES, ONE_LANE | SPEED_2_5),
        (LINK_CONTROL, (ONE_LANE | SPEED_2_5) << 16),
    ];
    add_express_capability(space, ENDPOINT, ROLE_BASED_ERRORS, &link)
}

/// Adds the capability, version 2, of an endpoint that is integrated into the root complex: it has
/// no link and must be on the first bus. The guest can reset the function through it
/// ([`ConfigSpace::resets`]).
///
/// # Errors
///
/// If the configuration space is full.
pub fn add_integrated_express(space: &mut ConfigSpace) -> Result<u8, CapabilityError> {
    let at = add_express_capability(space, INTEGRATED, ROLE_BASED_ERRORS | CAN_BE_RESET, &[])?;
    space.let_guest_reset(usize::from(at) + DEVICE_CONTROL, INITIATE_RESET);
    Ok(at)
}

fn add_express_capability(
    space: &mut ConfigSpace,
    kind: u16,
    capabilities: u32,
    link: &[(usize, u32)],
) -> Result<u8, CapabilityError> {
    let mut contents = [0; 58];
    let mut writable = [0; 58];
    let mut put = |at: usize, value: u32| {
        contents[at - 2..at + 2].copy_from_slice(&value.to_le_bytes());
    };
    put(DEVICE_CAPABILITIES, capabilities);
    for &(register, value) in link {
        put(register, value);
    }
    contents[..2].copy_from_slice(&(VERSION_2 | kind).to_le_bytes());
    // Error reporting enables, relaxed ordering, payload and request sizes.
    writable[DEVICE_CONTROL - 2..DEVICE_CONTROL].copy_from_slice(&0x7fff_u16.to_le_bytes());
    space.add_capability(EXPRESS, &contents, &writable)
}

/// Capability id.
const EXPRESS: u8 = 0x10;
const VERSION_2: u16 = 2;
// Device/port type, in bits 7:4.
const ENDPOINT: u16 = 0 << 4;
const INTEGRATED: u16 = 9 << 4;
// Offsets in the capability.
const DEVICE_CAPABILITIES: usize = 4;
const DEVICE_CONTROL: usize = 8;
const LINK_CAPABILITIES: usize = 12;
const LINK_CONTROL: usize = 16;
const ROLE_BASED_ERRORS: u32 = 1 << 15;
const CAN_BE_RESET: u32 = 1 << 28;
/// Bit of the device control register; reads as zero.
const INITIATE_RESET: u16 = 1 << 15;
const SPEED_2_5: u32 = 1;
const ONE_LANE: u32 = 1 << 4;
