//! The 512 bytes in which FXSAVE, FXRSTOR and the XSAVE family store x87 and SSE state. Intel SDM
//! volume 1, table 10-2.

use iced_x86::{Code, CodeSize, Instruction};

use super::fx_state::{FCW, FDP, FIP, FOP, FSW, FTW, FxState, ST, XMM};

/// The layout of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FxFormat {
    /// FIP and FDP have 64 bits (REX.W).
    wide: bool,
    /// 16 XMM registers in 64-bit mode, else 8.
    xmm_count: usize,
}

impl FxFormat {
    /// The format for an instruction with REX.W (`wide`) or in 64-bit code (`long`).
    pub(crate) fn new(wide: bool, long: bool) -> Self {
        let xmm_count = if long { 16 } else { 8 };
        Self { wide, xmm_count }
    }

    pub(super) fn from_instruction(instruction: &Instruction) -> Self {
        let wide = matches!(
            instruction.code(),
            Code::Fxsave64_m512byte | Code::Fxrstor64_m512byte
        );
        Self::new(wide, instruction.code_size() == CodeSize::Code64)
    }

    /// Number of XMM registers in an image.
    pub(crate) fn xmm_count(self) -> usize {
        self.xmm_count
    }

    /// Number of bytes that an image uses, up to the last XMM register.
    pub(crate) fn size(self) -> usize {
        XMM + 16 * self.xmm_count
    }

    /// The image of `state`.
    pub(crate) fn image(self, state: &FxState) -> [u8; 512] {
        let mut image = *state.image();
        if !self.wide && self.xmm_count == 16 {
            // Clear the selectors above the 32-bit FIP and FDP offsets, because 64-bit code does
            // not store them.
            image[FIP + 4..FIP + 8].fill(0);
            image[FDP + 4..FDP + 8].fill(0);
        }
        image
    }

    /// Loads the x87 state from an image.
    pub(crate) fn load_x87(self, state: &mut FxState, image: &[u8; 512]) {
        let word = |at: usize| u16::from_le_bytes([image[at], image[at + 1]]);
        let pointer = |at: usize| {
            let all = u64::from_le_bytes(read_array_at(image, at));
            match self {
                Self { wide: true, .. } => all,
                Self { xmm_count: 16, .. } => all & 0xffff_ffff,
                _ => all & 0xffff_ffff_ffff,
            }
        };
        state.set_fcw(word(FCW));
        state.set_fsw(word(FSW));
        state.set_ftw_abridged(image[FTW]);
        state.set_pointers(word(FOP), pointer(FIP), pointer(FDP));
        for i in 0..8 {
            state.set_st(i, read_array_at(image, ST + 16 * i));
        }
    }

    /// Loads the XMM registers from an image.
    pub(crate) fn load_xmm(self, state: &mut FxState, image: &[u8; 512]) {
        for i in 0..self.xmm_count {
            state.set_xmm(i, u128::from_le_bytes(read_array_at(image, XMM + 16 * i)));
        }
    }
}

fn read_array_at<const N: usize>(image: &[u8; 512], at: usize) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.copy_from_slice(&image[at..at + N]);
    bytes
}
