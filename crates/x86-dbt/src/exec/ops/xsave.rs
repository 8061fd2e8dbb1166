//! XSAVE and its family, and XCR0. Intel SDM volume 1, chapter 13.
//!
//! As on AMD processors, a state component counts as in use if it differs from its initial state.

use crate::host::{FCW_DEFAULT, FxFormat, FxState, MXCSR_DEFAULT, MXCSR_MASK};
use smallvec::SmallVec;

use crate::cpu::control::{CR0_TS, CR4_OSXSAVE};
use crate::cpu::cpuid::{
    XCR0_AVX, XCR0_PKRU, XCR0_SSE, XCR0_X87, XSAVE_AREAS, XSAVE_EXTENDED_START,
};
use crate::cpu::exception::{GP0, NM, Result, UD};
use crate::exec::Cpu;
use crate::exec::op::Op;
use crate::exec::svm::codes;
use crate::memory::target::Kind;
use crate::platform::Platform;

/// XSAVE saves all requested components.
pub(crate) const ALL: u8 = 0;
/// XSAVEOPT skips components that are not in use.
pub(crate) const OPTIMIZED: u8 = 1;
/// XSAVEC works like XSAVEOPT, but uses the compacted format.
pub(crate) const COMPACTED: u8 = 2;

/// Offsets in an XSAVE area. Intel SDM volume 1, 13.4.
const MXCSR: usize = 24;
const ST: usize = 32;
const XMM: usize = 160;
const HEADER: usize = 512;
const AREA_MAX: usize = XSAVE_AREAS[XSAVE_AREAS.len() - 1].1 + XSAVE_AREAS[XSAVE_AREAS.len() - 1].2;
/// The bit of `XCOMP_BV` that selects the compacted format.
const XCOMP_BV_COMPACTED: u64 = 1 << 63;

/// XGETBV.
pub(crate) fn xgetbv(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    cpu.require_osxsave()?;
    if cpu.reg::<u32>(1) != 0 {
        return Err(GP0);
    }
    let value = cpu.system.msr.xcr0;
    cpu.set_reg(0, value as u32);
    cpu.set_reg(2, (value >> 32) as u32);
    Ok(())
}

/// XSETBV.
pub(crate) fn xsetbv(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    cpu.require_osxsave()?;
    if cpu.cpl != 0 {
        return Err(GP0);
    }
    cpu.intercept(codes::XSETBV)?;
    let value = cpu.register_pair();
    if cpu.reg::<u32>(1) != 0 || !cpu.is_valid_xcr0(value) {
        return Err(GP0);
    }
    cpu.system.msr.xcr0 = value;
    Ok(())
}

/// XSAVE, XSAVEOPT and XSAVEC. `WIDE` selects the 64-bit (REX.W) form.
pub(crate) fn save<const VARIANT: u8, const WIDE: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let requested = cpu.components()?;
    let areas = || areas(if VARIANT == COMPACTED { requested } else { 0 }, requested);
    let end = areas().map(|area| area.1 + area.2).max();
    let end = end.unwrap_or(XSAVE_EXTENDED_START);
    let linear = cpu.save_area(op, end, Kind::Write)?;
    cpu.probe(linear, end, Kind::Write, op.segment)?;

    let mut used = cpu.components_in_use() & requested;
    if VARIANT == COMPACTED && requested & XCR0_SSE != 0 && cpu.fx.mxcsr() != MXCSR_DEFAULT {
        used |= XCR0_SSE;
    }
    let saved = if VARIANT == ALL { requested } else { used };
    let format = FxFormat::new(WIDE, cpu.derived.code_bits == 64);
    let mut bytes = [0; AREA_MAX];
    bytes[..HEADER].copy_from_slice(&format.image(&cpu.fx));
    let mut parts = SmallVec::<_, 8>::new();
    if saved & XCR0_X87 != 0 {
        parts.push(0..MXCSR);
    }
    // In the standard format, MXCSR belongs to both the SSE and the AVX component.
    let keeps_mxcsr = if VARIANT == COMPACTED {
        saved & XCR0_SSE
    } else {
        requested & (XCR0_SSE | XCR0_AVX)
    };
    if keeps_mxcsr != 0 {
        parts.push(MXCSR..ST);
    }
    if saved & XCR0_X87 != 0 {
        parts.push(ST..XMM);
    }
    if saved & XCR0_SSE != 0 {
        parts.push(XMM..format.size());
    }
    let (present, header_len) = if VARIANT == COMPACTED {
        bytes[HEADER + 8..HEADER + 16]
            .copy_from_slice(&(requested | XCOMP_BV_COMPACTED).to_le_bytes());
        (used, 16)
    } else {
        // The standard format preserves the `XSTATE_BV` bits of components that were not requested.
        let mut old = [0; 8];
        let header = linear.wrapping_add(HEADER as u64) & cpu.derived.linear_mask;
        cpu.read_bytes(p, header, op.segment, &mut old)?;
        (u64::from_le_bytes(old) & !requested | used, 8)
    };
    bytes[HEADER..HEADER + 8].copy_from_slice(&present.to_le_bytes());
    parts.push(HEADER..HEADER + header_len);
    for (component, at, len) in areas() {
        if saved & component != 0 {
            let len = if component == XCR0_AVX {
                16 * format.xmm_count()
            } else {
                len
            };
            cpu.store_component(component, &mut bytes[at..at + len]);
            parts.push(at..at + len);
        }
    }
    // Merge adjacent ranges to reduce the number of writes.
    parts.dedup_by(|next, before| {
        let follows = next.start == before.end;
        if follows {
            before.end = next.end;
        }
        follows
    });
    for part in parts {
        let at = linear.wrapping_add(part.start as u64) & cpu.derived.linear_mask;
        cpu.write_bytes(p, at, op.segment, &bytes[part])?;
    }
    Ok(())
}

/// XRSTOR. `WIDE` selects the 64-bit (REX.W) form.
pub(crate) fn restore<const WIDE: bool>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let requested = cpu.components()?;
    let linear = cpu.save_area(op, XSAVE_EXTENDED_START, Kind::Read)?;
    let mut bytes = [0; AREA_MAX];
    cpu.read_bytes(p, linear, op.segment, &mut bytes[..XSAVE_EXTENDED_START])?;
    let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    let (present, layout) = (word(HEADER), word(HEADER + 8));
    let is_compacted = layout & XCOMP_BV_COMPACTED != 0;
    let layout = layout & !XCOMP_BV_COMPACTED;
    let is_invalid = if is_compacted {
        layout & !cpu.system.msr.xcr0 != 0 || present & !layout != 0
    } else {
        layout != 0 || present & !cpu.system.msr.xcr0 != 0
    };
    // The standard format only requires the first eight reserved header bytes to be zero.
    let reserved = if is_compacted {
        HEADER + 16..XSAVE_EXTENDED_START
    } else {
        HEADER + 16..HEADER + 24
    };
    if is_invalid || bytes[reserved].iter().any(|&byte| byte != 0) {
        return Err(GP0);
    }
    let loaded = requested & present;
    let areas = || areas(if is_compacted { layout } else { 0 }, loaded);
    for (_, at, len) in areas() {
        let linear = linear.wrapping_add(at as u64) & cpu.derived.linear_mask;
        cpu.read_bytes(p, linear, op.segment, &mut bytes[at..at + len])?;
    }

    let image: [u8; HEADER] = bytes[..HEADER].try_into().expect("the legacy region");
    let mxcsr = u32::from_le_bytes(image[MXCSR..MXCSR + 4].try_into().expect("four bytes"));
    let mxcsr = match is_compacted {
        false if requested & (XCR0_SSE | XCR0_AVX) != 0 => Some(mxcsr),
        true if loaded & XCR0_SSE != 0 => Some(mxcsr),
        true if requested & XCR0_SSE != 0 => Some(MXCSR_DEFAULT),
        _ => None,
    };
    if mxcsr.is_some_and(|mxcsr| mxcsr & !MXCSR_MASK != 0) {
        return Err(GP0);
    }
    if let Some(mxcsr) = mxcsr {
        let accepted = cpu.fx.set_mxcsr(mxcsr);
        debug_assert!(accepted, "it was checked");
    }
    let format = FxFormat::new(WIDE, cpu.derived.code_bits == 64);
    // A requested component that is absent from the area is reset to its initial state.
    if loaded & XCR0_X87 != 0 {
        format.load_x87(&mut cpu.fx, &image);
    } else if requested & XCR0_X87 != 0 {
        format.load_x87(&mut cpu.fx, &initial_x87_image());
    }
    if loaded & XCR0_SSE != 0 {
        format.load_xmm(&mut cpu.fx, &image);
    } else if requested & XCR0_SSE != 0 {
        format.load_xmm(&mut cpu.fx, &[0; HEADER]);
    }
    for (component, _, len) in XSAVE_AREAS
        .into_iter()
        .filter(|area| requested & area.0 != 0)
    {
        let from = areas().find(|area| area.0 == component);
        let from = from.map_or(&[0; 256][..len], |(_, at, len)| &bytes[at..at + len]);
        cpu.load_component(component, from, format.xmm_count());
    }
    Ok(())
}

/// Yields `(component, offset, length)` for each component in `required` that lies beyond the
/// legacy FXSAVE region. If `compacted` is 0, the offsets follow the standard format. Otherwise the
/// components in `compacted` are laid out consecutively.
fn areas(compacted: u64, required: u64) -> impl Iterator<Item = (u64, usize, usize)> {
    let mut next = XSAVE_EXTENDED_START;
    XSAVE_AREAS
        .into_iter()
        .filter_map(move |(component, at, len)| {
            let at = if compacted == 0 { at } else { next };
            if compacted & component != 0 {
                next += len;
            }
            (required & component != 0).then_some((component, at, len))
        })
}

/// Returns an image of the initial x87 state.
fn initial_x87_image() -> [u8; HEADER] {
    let mut image = [0; HEADER];
    image[..2].copy_from_slice(&FCW_DEFAULT.to_le_bytes());
    image
}

impl Cpu {
    fn require_osxsave(&self) -> Result {
        if self.system.cr4 & CR4_OSXSAVE == 0 {
            Err(UD)
        } else {
            Ok(())
        }
    }

    /// Returns EDX:EAX as a 64-bit value.
    fn register_pair(&self) -> u64 {
        u64::from(self.reg::<u32>(2)) << 32 | u64::from(self.reg::<u32>(0))
    }

    /// Returns whether `value` is valid for XCR0.
    pub(crate) fn is_valid_xcr0(&self, value: u64) -> bool {
        value & !self.cpuid.xcr0_mask() == 0
            && value & XCR0_X87 != 0
            && (value & XCR0_AVX == 0 || value & XCR0_SSE != 0)
    }

    /// Returns whether the guest has enabled AVX.
    pub(crate) fn has_avx_on(&self) -> bool {
        const AVX_COMPONENTS: u64 = XCR0_SSE | XCR0_AVX;
        self.system.cr4 & CR4_OSXSAVE != 0
            && self.system.msr.xcr0 & AVX_COMPONENTS == AVX_COMPONENTS
    }

    /// Checks that XSAVE instructions are available, and returns the requested components (EDX:EAX
    /// masked by XCR0).
    fn components(&self) -> Result<u64> {
        self.require_osxsave()?;
        if self.system.cr0 & CR0_TS != 0 {
            return Err(NM);
        }
        Ok(self.register_pair() & self.system.msr.xcr0)
    }

    /// Returns the linear address of the XSAVE area, after checking its alignment and segment
    /// limit.
    fn save_area(&self, op: &Op, len: usize, kind: Kind) -> Result<u64> {
        let offset = self.offset(op);
        let linear = self.derived.base[usize::from(op.segment & 7)].wrapping_add(offset)
            & self.derived.linear_mask;
        if linear & 63 != 0 {
            return Err(GP0);
        }
        self.linear(op.segment, offset, len, kind)
    }

    /// Returns the components that differ from their initial state.
    fn components_in_use(&self) -> u64 {
        let image = self.fx.image();
        let initial = initial_x87_image();
        let x87 = image[..MXCSR] != initial[..MXCSR] || image[ST..XMM] != initial[ST..XMM];
        let sse = (0..16).any(|i| self.fx.xmm(i) != 0);
        let avx = (0..16).any(|i| self.fx.ymm_upper(i) != 0);
        [
            (x87, XCR0_X87),
            (sse, XCR0_SSE),
            (avx, XCR0_AVX),
            (self.system.pkru != 0, XCR0_PKRU),
        ]
        .into_iter()
        .fold(0, |all, (is_used, component)| {
            all | if is_used { component } else { 0 }
        })
    }

    fn store_component(&self, component: u64, to: &mut [u8]) {
        if component == XCR0_PKRU {
            to[..4].copy_from_slice(&self.system.pkru.to_le_bytes());
            return;
        }
        for (i, to) in to.as_chunks_mut::<16>().0.iter_mut().enumerate() {
            to.copy_from_slice(&self.fx.ymm_upper(i).to_le_bytes());
        }
    }

    fn load_component(&mut self, component: u64, from: &[u8], registers: usize) {
        if component == XCR0_PKRU {
            let pkru = u32::from_le_bytes(from[..4].try_into().expect("four bytes"));
            return self.set_pkru(pkru);
        }
        for (i, from) in from.as_chunks::<16>().0.iter().enumerate().take(registers) {
            let value = u128::from_le_bytes(*from);
            self.fx.set_ymm_upper(i, value);
        }
    }

    /// Sets PKRU as WRPKRU does; does nothing if the value is unchanged.
    fn set_pkru(&mut self, value: u32) {
        if self.system.pkru != value {
            self.system.pkru = value;
            self.paging_changed();
            self.events |= crate::exec::events::EVENT_BREAK | crate::exec::events::EVENT_POLL;
        }
    }
}

const _: () = assert!(FxState::XMM0 == XMM && FxState::MXCSR_OFFSET == MXCSR);
