//! The monitor's description: one block of VESA's E-EDID, release A, revision 2 (EDID 1.4).

/// The response to an EDID request: its length, and the block padded to the size in the
/// specification.
pub(crate) fn edid_response(width: u16, height: u16) -> Vec<u8> {
    let block = base_block(width, height);
    let mut answer = vec![0; 8 + 1024];
    answer[0] = 128;
    answer[8..8 + 128].copy_from_slice(&block);
    answer
}

fn base_block(width: u16, height: u16) -> [u8; 128] {
    let mut block = [0; 128];
    block[1..7].fill(0xff);
    // The manufacturer, as three letters of five bits: "SFM".
    block[8..10].copy_from_slice(&(19_u16 << 10 | 6 << 5 | 13).to_be_bytes());
    // Model, and date of manufacture: week 0 of 2026.
    block[10] = 1;
    block[17] = 36;
    // Version 1.4: digital, eight bits per colour, about 96 pixels per inch, gamma 2.2, sRGB.
    block[18..21].copy_from_slice(&[1, 4, 0xa0]);
    let centimetres = |points: u16| (pixels_to_mm(points) / 10).clamp(1, 255).to_le_bytes()[0];
    (block[21], block[22]) = (centimetres(width), centimetres(height));
    block[23..25].copy_from_slice(&[120, 0x06]);
    block[25..35].copy_from_slice(&SRGB);
    // No standard timings: the preferred one is given in detail.
    block[38..54].fill(1);
    block[54..72].copy_from_slice(&detailed_timing_descriptor(width, height));
    block[72..90].copy_from_slice(b"\0\0\0\xfc\0softmetal\n   ");
    block[93] = 0x10;
    block[111] = 0x10;
    let sum = block.iter().fold(0_u8, |sum, byte| sum.wrapping_add(*byte));
    block[127] = sum.wrapping_neg();
    block
}

/// Returns a detailed timing descriptor (3.10.2) for 60 Hz with reduced blanking.
fn detailed_timing_descriptor(width: u16, height: u16) -> [u8; 18] {
    let (pause, lines) = (160, height / 30 + 10);
    let points = u64::from(width + pause) * u64::from(height + lines);
    // The pixel clock, in units of 10 kHz.
    let clock = u16::try_from(points * 60 / 10_000).unwrap_or(u16::MAX);
    let [low, high] = clock.to_le_bytes();
    let (across, down) = (pixels_to_mm(width), pixels_to_mm(height));
    let lower = |value: u16| value.to_le_bytes()[0];
    let upper = |first: u16, second: u16| lower((first >> 8) << 4 | second >> 8);
    [
        low,
        high,
        lower(width),
        lower(pause),
        upper(width, pause),
        lower(height),
        lower(lines),
        upper(height, lines),
        // The horizontal sync pulse has an offset of 48 pixels and a width of 32. The vertical one
        // has an offset of 3 lines and a width of 6.
        48,
        32,
        3 << 4 | 6,
        0,
        lower(across),
        lower(down),
        upper(across, down),
        0,
        0,
        // Separate sync pulses, the horizontal one positive.
        0x1a,
    ]
}

fn pixels_to_mm(points: u16) -> u16 {
    u16::try_from(u32::from(points) * 254 / 960).unwrap_or(u16::MAX)
}

/// The chromaticity coordinates of sRGB.
const SRGB: [u8; 10] = [0xee, 0x91, 0xa3, 0x54, 0x4c, 0x99, 0x26, 0x0f, 0x50, 0x54];
