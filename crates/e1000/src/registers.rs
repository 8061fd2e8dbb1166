//! The registers of the 82540EM: offsets in BAR 0, reset values, writable bits.
//!
//! Intel PCI/PCI-X Family of Gigabit Ethernet Controllers Software Developer's Manual (317453-006),
//! table 13-2 and the sections after it.

// General registers.
/// Device control.
pub const CTRL: u32 = 0x0000;
/// Device status.
pub const STATUS: u32 = 0x0008;
/// EEPROM and flash control and data.
pub const EECD: u32 = 0x0010;
/// EEPROM read.
pub const EERD: u32 = 0x0014;
/// Extended device control.
pub const CTRL_EXT: u32 = 0x0018;
/// MDI control, for access to PHY registers.
pub const MDIC: u32 = 0x0020;
/// Flow control address, low half.
pub(crate) const FCAL: u32 = 0x0028;
/// Flow control address, high half.
pub(crate) const FCAH: u32 = 0x002c;
/// Flow control type.
pub(crate) const FCT: u32 = 0x0030;
/// VLAN `EtherType`.
pub(crate) const VET: u32 = 0x0038;
/// LED control.
pub(crate) const LEDCTL: u32 = 0x0e00;
/// Packet buffer allocation.
pub(crate) const PBA: u32 = 0x1000;
// Interrupt registers.
/// Interrupt cause read; reading clears it.
pub const ICR: u32 = 0x00c0;
/// Interrupt throttling interval, in units of 256 ns.
pub const ITR: u32 = 0x00c4;
/// Interrupt cause set.
pub const ICS: u32 = 0x00c8;
/// Interrupt mask set and read.
pub const IMS: u32 = 0x00d0;
/// Interrupt mask clear.
pub const IMC: u32 = 0x00d8;
// Receive registers.
/// Receive control.
pub const RCTL: u32 = 0x0100;
/// Flow control transmit timer value.
pub(crate) const FCTTV: u32 = 0x0170;
/// Transmit configuration word.
pub(crate) const TXCW: u32 = 0x0178;
/// Flow control receive threshold, low.
pub(crate) const FCRTL: u32 = 0x2160;
/// Flow control receive threshold, high.
pub(crate) const FCRTH: u32 = 0x2168;
/// Receive descriptor base address, low half.
pub const RDBAL: u32 = 0x2800;
/// Receive descriptor base address, high half.
pub const RDBAH: u32 = 0x2804;
/// Receive descriptor ring length in bytes, a multiple of 128.
pub const RDLEN: u32 = 0x2808;
/// Receive descriptor head: the next descriptor that the adapter will use.
pub const RDH: u32 = 0x2810;
/// Receive descriptor tail: one past the last descriptor that the adapter owns.
pub const RDT: u32 = 0x2818;
/// Receive interrupt delay, in units of 1.024 us.
pub const RDTR: u32 = 0x2820;
/// Receive descriptor control.
pub(crate) const RXDCTL: u32 = 0x2828;
/// Receive absolute interrupt delay, in units of 1.024 us.
pub const RADV: u32 = 0x282c;
/// Receive small packet detect size.
pub(crate) const RSRPD: u32 = 0x2c00;
/// Receive checksum control.
pub const RXCSUM: u32 = 0x5000;
/// Multicast table array: 128 words.
pub const MTA: u32 = 0x5200;
/// Receive address table: 16 pairs of a low word (RAL) and a high word (RAH).
pub const RAL: u32 = 0x5400;
/// VLAN filter table array: 128 words.
pub const VFTA: u32 = 0x5600;
// Transmit registers.
/// Transmit control.
pub const TCTL: u32 = 0x0400;
/// Transmit inter-packet gap.
pub(crate) const TIPG: u32 = 0x0410;
/// Adaptive inter-frame spacing throttle.
pub(crate) const AIFS: u32 = 0x0458;
/// Transmit descriptor base address, low half.
pub const TDBAL: u32 = 0x3800;
/// Transmit descriptor base address, high half.
pub const TDBAH: u32 = 0x3804;
/// Transmit descriptor ring length in bytes, a multiple of 128.
pub const TDLEN: u32 = 0x3808;
/// Transmit descriptor head: the next descriptor that the adapter will use.
pub const TDH: u32 = 0x3810;
/// Transmit descriptor tail: one past the last descriptor that the adapter owns.
pub const TDT: u32 = 0x3818;
/// Transmit interrupt delay, in units of 1.024 us.
pub const TIDV: u32 = 0x3820;
/// Transmit descriptor control.
pub(crate) const TXDCTL: u32 = 0x3828;
/// Transmit absolute interrupt delay, in units of 1.024 us.
pub const TADV: u32 = 0x382c;
/// TCP segmentation pad and minimum threshold.
pub(crate) const TSPMT: u32 = 0x3830;
// Wake-up and management.
/// Wake-up control.
pub(crate) const WUC: u32 = 0x5800;
/// Wake-up filter control.
pub(crate) const WUFC: u32 = 0x5808;
/// Wake-up status.
pub const WUS: u32 = 0x5810;
/// Management control.
pub(crate) const MANC: u32 = 0x5820;
/// IP address valid.
pub(crate) const IPAV: u32 = 0x5838;
/// IPv4 address table.
pub(crate) const IP4AT: u32 = 0x5840;
/// IPv6 address table.
pub(crate) const IP6AT: u32 = 0x5880;
/// Wake-up packet memory.
pub(crate) const WUPM: u32 = 0x5a00;
/// Flexible filter length table.
pub(crate) const FFLT: u32 = 0x5f00;
/// Flexible filter mask table.
pub(crate) const FFMT: u32 = 0x9000;
/// Flexible filter value table.
pub const FFVT: u32 = 0x9800;
// SWSM exists only on newer adapters, but U-Boot's driver uses it on every model.
/// Software semaphore.
pub(crate) const SWSM: u32 = 0x5b50;
// Diagnostic registers. Each FIFO has five pointer registers, spaced 8 bytes apart.
/// Receive data FIFO head.
pub(crate) const RDFH: u32 = 0x2410;
/// Transmit data FIFO head.
pub(crate) const TDFH: u32 = 0x3410;
/// Packet buffer memory.
pub const PBM: u32 = 0x1_0000;

// Bits of CTRL (manual, 13.4.1).
/// Set link up.
pub const CTRL_SLU: u32 = 1 << 6;
/// Device reset.
pub const CTRL_RST: u32 = 1 << 26;
/// VLAN mode enable: insert and strip tags.
pub const CTRL_VME: u32 = 1 << 30;
/// PHY reset.
pub(crate) const CTRL_PHY_RST: u32 = 1 << 31;
// Bits of STATUS (manual, 13.4.2).
/// Link up.
pub const STATUS_LU: u32 = 1 << 1;
// Bits of ICR (manual, 13.4.17).
/// Transmit descriptor written back.
pub const ICR_TXDW: u32 = 1 << 0;
/// Transmit queue empty.
pub const ICR_TXQE: u32 = 1 << 1;
/// Link status change.
pub const ICR_LSC: u32 = 1 << 2;
/// Free receive descriptors have reached the minimum threshold.
pub const ICR_RXDMT0: u32 = 1 << 4;
/// Receiver overrun.
pub const ICR_RXO: u32 = 1 << 6;
/// Receiver timer interrupt: a frame was received.
pub const ICR_RXT0: u32 = 1 << 7;
/// MDI access complete.
pub(crate) const ICR_MDAC: u32 = 1 << 9;
/// Mask of all interrupt causes. It includes the reserved bits 5 and 8, because software can set
/// them and Linux's self-test does so.
pub const ICR_CAUSES: u32 = 0x0001_f7ff;
// Bits of RCTL (manual, 13.4.22).
/// Receiver enable.
pub const RCTL_EN: u32 = 1 << 1;
/// Store bad packets.
pub const RCTL_SBP: u32 = 1 << 2;
/// Unicast promiscuous mode.
pub const RCTL_UPE: u32 = 1 << 3;
/// Multicast promiscuous mode.
pub const RCTL_MPE: u32 = 1 << 4;
/// Long packet enable.
pub const RCTL_LPE: u32 = 1 << 5;
/// Position of the 2-bit loopback mode.
pub(crate) const RCTL_LBM_SHIFT: u32 = 6;
/// Position of the 2-bit receive descriptor minimum threshold.
pub(crate) const RCTL_RDMTS_SHIFT: u32 = 8;
/// Position of the 2-bit multicast offset, which selects the address bits to hash.
pub(crate) const RCTL_MO_SHIFT: u32 = 12;
/// Accept broadcasts.
pub const RCTL_BAM: u32 = 1 << 15;
/// Position of the 2-bit buffer size: 2048, 1024, 512 or 256 bytes.
pub(crate) const RCTL_BSIZE_SHIFT: u32 = 16;
/// VLAN filter enable.
pub const RCTL_VFE: u32 = 1 << 18;
/// Filter by the canonical form indicator (CFI) of VLAN tags.
pub const RCTL_CFIEN: u32 = 1 << 19;
/// The CFI value to accept.
pub(crate) const RCTL_CFI: u32 = 1 << 20;
/// Buffer size extension: multiplies the three smaller sizes by 16.
pub const RCTL_BSEX: u32 = 1 << 25;
/// Strip the Ethernet CRC.
pub const RCTL_SECRC: u32 = 1 << 26;
// Bits of RXCSUM (manual, 13.5.15).
/// Verify IPv4 header checksums.
pub const RXCSUM_IPOFL: u32 = 1 << 8;
/// Verify TCP and UDP checksums.
pub const RXCSUM_TUOFL: u32 = 1 << 9;
// Bits of TCTL (manual, 13.4.33).
/// Transmitter enable.
pub const TCTL_EN: u32 = 1 << 1;
/// Pad short packets.
pub const TCTL_PSP: u32 = 1 << 3;
// Bits of RAH (manual, 13.5.3).
/// The receive address is valid.
pub const RAH_AV: u32 = 1 << 31;
// Bits of RDTR and TIDV (manual, 13.4.30 and 13.4.44).
/// Writing this bit makes a running interrupt delay timer expire immediately. It always reads as 0.
pub(crate) const FLUSH: u32 = 1 << 31;

// Statistics registers (manual, 13.7). They are cleared on read and saturate instead of wrapping.
/// Start of the statistics registers.
pub(crate) const STATISTICS: u32 = 0x4000;
/// End of the statistics registers, exclusive.
pub(crate) const STATISTICS_END: u32 = 0x4100;
/// Missed packets.
pub const MPC: u32 = 0x4010;
/// Number of 64-byte packets received. The next five registers count larger size ranges.
pub const PRC64: u32 = 0x405c;
/// Good packets received.
pub const GPRC: u32 = 0x4074;
/// Broadcast packets received.
pub const BPRC: u32 = 0x4078;
/// Multicast packets received.
pub const MPRC: u32 = 0x407c;
/// Good packets transmitted.
pub const GPTC: u32 = 0x4080;
/// Good octets received, low half.
pub const GORCL: u32 = 0x4088;
/// Good octets received, high half.
pub const GORCH: u32 = 0x408c;
/// Good octets transmitted, low half.
pub const GOTCL: u32 = 0x4090;
/// Good octets transmitted, high half.
pub const GOTCH: u32 = 0x4094;
/// Frames that arrived when no receive buffers were available.
pub const RNBC: u32 = 0x40a0;
/// Undersized frames received.
pub const RUC: u32 = 0x40a4;
/// Oversized frames received.
pub const ROC: u32 = 0x40ac;
/// Total octets received, low half.
pub const TORL: u32 = 0x40c0;
/// Total octets received, high half.
pub const TORH: u32 = 0x40c4;
/// Total octets transmitted, low half.
pub const TOTL: u32 = 0x40c8;
/// Total octets transmitted, high half.
pub const TOTH: u32 = 0x40cc;
/// Total packets received.
pub const TPR: u32 = 0x40d0;
/// Total packets transmitted.
pub const TPT: u32 = 0x40d4;
/// Number of 64-byte packets transmitted. The next five registers count larger size ranges.
pub const PTC64: u32 = 0x40d8;
/// Multicast packets transmitted.
pub const MPTC: u32 = 0x40f0;
/// Broadcast packets transmitted.
pub const BPTC: u32 = 0x40f4;
/// TCP segmentation contexts transmitted.
pub const TSCTC: u32 = 0x40f8;

/// End of the functional registers. Above it, `Compat::Qemu` provides plain storage for `FFMT`,
/// [`FFVT`] and [`PBM`].
pub const END: u32 = 0x6000;

/// Returns the manual's name of the register at `offset`, or of the array that contains it, for
/// diagnostics.
#[must_use]
pub fn name(offset: u32) -> &'static str {
    let within = |start: u32, length: u32| (start..start + length).contains(&offset);
    let found = NAMES.iter().find(|(register, _)| *register == offset);
    match found {
        Some((_, name)) => name,
        None if within(STATISTICS, 0x100) => "statistics",
        None if within(MTA, 0x200) => "MTA",
        None if within(RAL, 0x80) => "RAL, RAH",
        None if within(VFTA, 0x200) => "VFTA",
        None => "other",
    }
}

const NAMES: [(u32, &str); 34] = [
    (CTRL, "CTRL"),
    (STATUS, "STATUS"),
    (EECD, "EECD"),
    (EERD, "EERD"),
    (CTRL_EXT, "CTRL_EXT"),
    (MDIC, "MDIC"),
    (ICR, "ICR"),
    (ITR, "ITR"),
    (ICS, "ICS"),
    (IMS, "IMS"),
    (IMC, "IMC"),
    (RCTL, "RCTL"),
    (RDBAL, "RDBAL"),
    (RDBAH, "RDBAH"),
    (RDLEN, "RDLEN"),
    (RDH, "RDH"),
    (RDT, "RDT"),
    (RDTR, "RDTR"),
    (RXDCTL, "RXDCTL"),
    (RADV, "RADV"),
    (RXCSUM, "RXCSUM"),
    (TCTL, "TCTL"),
    (TIPG, "TIPG"),
    (AIFS, "AIFS"),
    (TDBAL, "TDBAL"),
    (TDBAH, "TDBAH"),
    (TDLEN, "TDLEN"),
    (TDH, "TDH"),
    (TDT, "TDT"),
    (TIDV, "TIDV"),
    (TXDCTL, "TXDCTL"),
    (TADV, "TADV"),
    (MANC, "MANC"),
    (PBA, "PBA"),
];

/// Returns the mask of writable bits for a register that stores the written value. Returns 0 for
/// read-only, unimplemented and specially handled registers.
pub(crate) fn writable(offset: u32) -> u32 {
    match offset {
        FCAH | FCT | VET => 0xffff,
        // TXCW configures a SerDes. The 82540EM has none, but implements the register.
        TXCW => 0xc000_ffff,
        CTRL_EXT | FCAL | FCTTV | FCRTL | FCRTH | LEDCTL | PBA | RXDCTL | RXCSUM | TIPG | AIFS
        | TXDCTL | TSPMT | WUC | WUFC | MANC | IPAV | RSRPD | SWSM => u32::MAX,
        // All bits except the reserved ones 0, 14, 21, 24 and 27 to 31.
        RCTL => 0x06df_bffe,
        // All bits except the reserved ones 0, 2, 23 and 26 to 31.
        TCTL => 0x037f_fffa,
        RDBAL | TDBAL => !0xf,
        RDBAH | TDBAH => u32::MAX,
        RDLEN | TDLEN => 0x000f_ff80,
        RDH | TDH | RDT | TDT | ITR | RADV | TADV => 0xffff,
        RDTR | TIDV => 0xffff,
        _ if (MTA..MTA + 0x200).contains(&offset) => u32::MAX,
        _ if (RAL..RAL + 0x80).contains(&offset) => {
            // RAL is fully writable. RAH holds only the address valid bit, the address select field
            // and 16 address bits.
            if offset & 4 == 0 {
                u32::MAX
            } else {
                0x8003_ffff
            }
        }
        _ if (VFTA..VFTA + 0x200).contains(&offset) => u32::MAX,
        _ if (IP4AT..IP4AT + 0x20).contains(&offset) => u32::MAX,
        _ => 0,
    }
}

/// The QEMU-compatible version of [`writable`]. QEMU stores most reserved bits, but leaves many
/// registers unimplemented.
pub(crate) fn writable_in_qemu(offset: u32) -> u32 {
    let within = |start: u32, words: u32| (start..start + 4 * words).contains(&offset);
    let is_fifo_pointer = |first| within(first, 10) && offset.is_multiple_of(8);
    match offset {
        RDH | TDH | RDT | TDT | ITR | RDTR | RADV | TADV | AIFS => 0xffff,
        RDLEN | TDLEN => 0x000f_ff80,
        VET | LEDCTL | PBA | RCTL | RDBAL | RDBAH | TCTL | TDBAL | TDBAH | TXDCTL | WUC | WUFC
        | WUS | IPAV | SWSM => u32::MAX,
        _ if within(MTA, 128) || within(RAL, 32) || within(VFTA, 128) => u32::MAX,
        _ if within(IP4AT, 7) || within(IP6AT, 4) || within(WUPM, 32) => u32::MAX,
        _ if within(FFVT, 255) || within(PBM, 0x4000) => u32::MAX,
        _ if within(FFMT, 255) => 0xf,
        _ if within(FFLT, 7) || offset == TDFH || offset == TDFH + 8 => 0x7ff,
        _ if is_fifo_pointer(RDFH) || is_fifo_pointer(TDFH) => 0x1fff,
        _ => 0,
    }
}

/// Returns whether a register is a statistics counter, which is cleared by a read.
pub(crate) fn is_statistic(offset: u32) -> bool {
    (STATISTICS..STATISTICS_END).contains(&offset)
}

/// The nonzero reset values, except for the MAC address registers.
pub(crate) const RESET: [(u32, u32); 6] = [
    (CTRL, 0x0014_0240),
    // Full duplex at 1000 Mb/s. The link-up bit is set separately.
    (STATUS, 0x0000_0781),
    (LEDCTL, 0x0706_8302),
    (PBA, 0x0010_0030),
    (MANC, 0x0030_0000),
    (VET, 0x0000_8100),
];

/// The reset values that differ in QEMU.
pub(crate) const RESET_IN_QEMU: [(u32, u32); 3] =
    [(STATUS, 0x8008_0781), (LEDCTL, 0x602), (MANC, 0x0022_2300)];
