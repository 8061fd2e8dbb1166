//! Configuration and counters.

/// The capacity and policies of the shadow paging engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// Number of guest frames, counted from address 0, including holes. Higher addresses belong to
    /// devices.
    pub frames: u32,
    /// Maximum number of shadow tables, from [`TABLES_MIN`] to 2^22. Each table takes
    /// 10,264 bytes.
    pub tables_max: u32,
    /// The roots that are kept when CR3 is loaded.
    pub roots: RootPolicy,
    /// Whether page tables may get out of sync.
    pub sync: SyncPolicy,
    /// What happens to the shadow of an entry that the guest overwrites.
    pub writes: WritePolicy,
    /// The write-flooding threshold, or 0 to disable flood detection. If the guest writes to a page
    /// table more than this many times without using it for a translation, the engine assumes that
    /// the page now holds data and frees its shadow table.
    pub flood_writes: u16,
    /// Whether to use 2 MiB shadow entries when both the guest and the host use large pages.
    pub large_pages: bool,
}

impl Config {
    /// Creates the default configuration. It caches 16 roots, lets page tables go out of sync,
    /// updates shadow entries on writes, and uses large pages.
    pub fn new(frames: u32, tables_max: u32) -> Self {
        Self {
            frames,
            tables_max,
            roots: RootPolicy::Cache(16),
            sync: SyncPolicy::OutOfSync,
            writes: WritePolicy::Update,
            flood_writes: 0,
            large_pages: true,
        }
    }
}

/// Selects which shadow tables are kept across a CR3 load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RootPolicy {
    /// All shadow tables are discarded and filled again.
    DiscardOnSwitch,
    /// Keeps the shadow tables of this many roots, which must be at least 1. A root is identified
    /// by its guest table and PCID. The least recently used root is evicted first.
    Cache(u16),
}

/// How a guest's writes to its page tables are detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SyncPolicy {
    /// Each write traps.
    WriteProtect,
    /// The first write to a level 1 table traps and makes the table writable. The shadow table
    /// catches up when the guest flushes its TLB. INVLPG synchronizes a single entry. A CR3 load
    /// synchronizes the whole table and write-protects it again.
    OutOfSync,
}

/// What happens to the shadow of a page-table entry that the guest has written to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WritePolicy {
    /// The shadow entry is cleared; the next access fills it.
    Zap,
    /// The shadow entry is updated immediately, which avoids a fault at the next access.
    Update,
}

/// Statistics of the shadow paging engine. The `exits_*` fields count VM exits by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Counters {
    /// Exits resolved by filling an entry.
    pub exits_filled: u64,
    /// Exits for page faults delivered to the guest.
    pub exits_guest_fault: u64,
    /// Exits for writes to a guest table that must be emulated.
    pub exits_table_write: u64,
    /// Exits for a traced page.
    pub exits_trace: u64,
    /// Exits for other causes, such as device accesses, writes to read-only pages, writes that rely
    /// on CR0.WP being clear, and guest tables that are not backed by memory.
    pub exits_other: u64,
    /// Exits for a load of CR3.
    pub exits_switch: u64,
    /// Exits for INVLPG and INVPCID.
    pub exits_invalidate: u64,
    /// Page-table writes reported by [`Shadow::announce_write`](super::Shadow::announce_write).
    pub announced_writes: u64,
    /// Faults for which a leaf entry was installed.
    pub fills: u64,
    /// Non-leaf entries installed.
    pub links: u64,
    /// Shadow entries updated directly to match a guest write.
    pub updates: u64,
    /// Entries cleared because of a guest's write or a synchronization.
    pub zaps: u64,
    /// Tables that got out of sync.
    pub unsyncs: u64,
    /// Tables synchronized.
    pub resyncs: u64,
    /// Entries that were write-protected or cleared because the page they map became a page table
    /// or was traced.
    pub protections: u64,
    /// Guest large pages that were split into 4 KiB pages.
    pub splinters: u64,
    /// Tables freed because of too many writes.
    pub floods: u64,
    /// Loads of CR3 with a cached root.
    pub root_hits: u64,
    /// Loads of CR3 without a cached root.
    pub root_misses: u64,
    /// Roots dropped because no slot or table was free.
    pub evictions: u64,
}

impl Counters {
    /// Returns the total number of exits.
    pub fn exits(&self) -> u64 {
        self.exits_filled
            + self.exits_guest_fault
            + self.exits_table_write
            + self.exits_trace
            + self.exits_other
            + self.exits_switch
            + self.exits_invalidate
    }
}

/// Minimum number of shadow tables. This is twice the number that is reserved for handling one
/// fault.
pub const TABLES_MIN: u32 = 16;
/// Maximum number of shadow tables.
pub(crate) const TABLES_LIMIT: u32 = 1 << 22;
