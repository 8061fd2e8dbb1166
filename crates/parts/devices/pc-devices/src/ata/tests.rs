use super::*;

/// A disk of `sectors` sectors, each filled with its own number.
fn channel(sectors: usize) -> Ata<Vec<u8>> {
    let byte = |at: usize| u8::try_from(at / SECTOR % 251).unwrap();
    Ata::new((0..sectors * SECTOR).map(byte).collect())
}

fn write_register(ata: &mut Ata<Vec<u8>>, register: u16, value: u8) {
    ata.write(COMMAND_BLOCK + register, &[value]);
}

fn inb(ata: &mut Ata<Vec<u8>>, register: u16) -> u8 {
    let mut data = [0];
    ata.read(COMMAND_BLOCK + register, &mut data);
    data[0]
}

fn command(ata: &mut Ata<Vec<u8>>, code: u8, lba: u32, count: u8) {
    let [low, middle, high, top] = lba.to_le_bytes();
    for (register, value) in [
        (2, count),
        (3, low),
        (4, middle),
        (5, high),
        (6, 0xe0 | top),
        (7, code),
    ] {
        write_register(ata, register, value);
    }
}

fn read_data_words(ata: &mut Ata<Vec<u8>>, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; 2 * count];
    for word in bytes.chunks_mut(2) {
        ata.read(COMMAND_BLOCK, word);
    }
    bytes
}

#[test]
fn identify_reports_capacity_and_model() {
    let mut ata = channel(3000);
    write_register(&mut ata, 7, 0xec);
    assert!(ata.irq());
    assert_eq!(inb(&mut ata, 7), 0x58);
    assert!(!ata.irq(), "reading the status takes the interrupt");
    let identity = read_data_words(&mut ata, 256);
    assert_eq!(identity[120..124], 3000u32.to_le_bytes());
    assert_eq!(identity[200..208], 3000u64.to_le_bytes());
    assert_eq!(&identity[54..62], b"ostfemat");
    assert_eq!(inb(&mut ata, 7), 0x50);
}

/// Linux sends flush commands only to a disk that reports a write cache.
#[test]
fn write_cache_is_reported_and_cannot_be_disabled() {
    let mut ata = channel(1);
    write_register(&mut ata, 7, 0xec);
    let identity = read_data_words(&mut ata, 256);
    assert_eq!(
        (identity[2 * 82] & 0x20, identity[2 * 85] & 0x20),
        (0x20, 0x20)
    );
    let mut set = |feature, count| {
        write_register(&mut ata, 1, feature);
        write_register(&mut ata, 2, count);
        write_register(&mut ata, 7, 0xef);
        inb(&mut ata, 7)
    };
    // The requests are: enable the write cache, select PIO mode 4, disable the write cache, select
    // DMA mode 2, and enable read look-ahead. Only the first two are supported.
    let statuses =
        [(0x02, 0), (0x03, 0x0c), (0x82, 0), (0x03, 0x22), (0xaa, 0)].map(|(f, c)| set(f, c));
    assert_eq!(statuses, [0x50, 0x50, 0x51, 0x51, 0x51]);
}

#[test]
fn pio_read_interrupts_before_each_sector_but_not_after_the_last() {
    let mut ata = channel(300);
    command(&mut ata, 0x20, 7, 3);
    for sector in 7..10 {
        assert!(ata.irq());
        assert_eq!(inb(&mut ata, 7), 0x58);
        assert_eq!(read_data_words(&mut ata, 256), [sector; SECTOR]);
    }
    assert!(!ata.irq());
    assert_eq!(inb(&mut ata, 7), 0x50);
    assert_eq!(ata.moved().read, 3);
}

#[test]
fn zero_sector_count_and_multiple_mode_transfer_expected_sectors() {
    let mut ata = channel(300);
    command(&mut ata, 0xc4, 0, 1);
    assert_eq!((inb(&mut ata, 7), inb(&mut ata, 1)), (0x51, 4), "not set");
    write_register(&mut ata, 2, 16);
    write_register(&mut ata, 7, 0xc6);
    command(&mut ata, 0xc4, 40, 0);
    let mut interrupts = 0;
    for block in 0..16u8 {
        interrupts += u8::from(ata.irq());
        inb(&mut ata, 7);
        let bytes = read_data_words(&mut ata, 16 * 256);
        let sector = |n: u16| u8::try_from(n % 251).unwrap();
        let first = 40 + 16 * u16::from(block);
        assert_eq!((bytes[0], bytes[8191]), (sector(first), sector(first + 15)));
    }
    assert_eq!((interrupts, inb(&mut ata, 7)), (16, 0x50));
}

#[test]
fn write_commits_complete_sectors() {
    let mut ata = channel(20);
    command(&mut ata, 0x30, 5, 2);
    assert!(!ata.irq());
    assert_eq!(inb(&mut ata, 7), 0x58);
    for _ in 0..255 {
        ata.write(COMMAND_BLOCK, &[0xaa, 0xbb]);
    }
    assert_eq!(ata.disk()[5 * SECTOR], 5);
    ata.write(COMMAND_BLOCK, &[0xaa, 0xbb, 1, 2]);
    assert_eq!(ata.disk()[5 * SECTOR..][..2], [0xaa, 0xbb]);
    assert!(ata.irq());
    for _ in 0..128 {
        ata.write(COMMAND_BLOCK, &[1, 2, 3, 4]);
    }
    assert_eq!(ata.disk()[6 * SECTOR..][..4], [1, 2, 3, 4]);
    assert_eq!((inb(&mut ata, 7), ata.moved().written), (0x50, 2));
}

#[test]
fn lba48_and_chs_address_same_sectors() {
    let mut ata = channel(1200);
    for (register, value) in [
        (2, 0),
        (2, 1),
        (3, 0),
        (3, 0xe8),
        (4, 0),
        (4, 3),
        (5, 0),
        (5, 0),
    ] {
        write_register(&mut ata, register, value);
    }
    write_register(&mut ata, 6, 0xe0);
    write_register(&mut ata, 7, 0x24);
    let by_lba = read_data_words(&mut ata, 256);
    assert_eq!(by_lba[0], u8::try_from(1000 % 251).unwrap());
    // LBA 1000 = 15 * 63 + 55, which is cylinder 0, head 15, sector 56 (sectors count from 1).
    for (register, value) in [(2, 1), (3, 56), (4, 0), (5, 0), (6, 0xaf), (7, 0x20)] {
        write_register(&mut ata, register, value);
    }
    assert_eq!(read_data_words(&mut ata, 256), by_lba);
    ata.write(CONTROL, &[0x80]);
    assert_eq!(inb(&mut ata, 3), 0xe8, "the earlier value shows under HOB");
}

#[test]
fn out_of_range_sectors_fail() {
    let mut ata = channel(20);
    for (lba, count) in [(20, 1), (19, 2), (0x0fff_ffff, 0)] {
        command(&mut ata, 0x20, lba, count);
        assert_eq!((inb(&mut ata, 7), inb(&mut ata, 1)), (0x51, 0x10));
    }
    command(&mut ata, 0xa1, 0, 0);
    assert_eq!((inb(&mut ata, 7), inb(&mut ata, 1)), (0x51, 4));
}

#[test]
fn absent_second_ata_device_ignores_commands() {
    let mut ata = channel(20);
    write_register(&mut ata, 6, 0xb0);
    write_register(&mut ata, 7, 0xec);
    assert_eq!((inb(&mut ata, 7), ata.irq()), (0, false));
    write_register(&mut ata, 6, 0xa0);
    assert_eq!(inb(&mut ata, 7), 0x50);
}

#[test]
fn two_disks_share_a_channel() {
    let mut disks = [
        channel(20),
        channel(30).second().with_identity("disk", "root\u{e9}"),
    ];
    let mut write = |register, value| {
        disks
            .each_mut()
            .map(|disk| write_register(disk, register, value))
    };
    write(6, 0xb0);
    write(7, 0xec);
    let [first, second] = &mut disks;
    assert_eq!((first.is_selected(), second.is_selected()), (false, true));
    assert_eq!((first.irq(), second.irq()), (false, true));
    assert_eq!((inb(first, 7), inb(second, 7)), (0, 0x58));
    let identity = read_data_words(second, 256);
    assert_eq!(identity[120..124], 30u32.to_le_bytes());
    assert_eq!(
        (&identity[20..26], &identity[54..58]),
        (&b"orto  "[..], &b"idks"[..])
    );
    // Data goes to the disk that is waiting for it, and a reset selects the first disk.
    for disk in &mut disks {
        command(disk, 0x30, 5, 1);
        write_register(disk, 6, 0xb0);
        disk.write(COMMAND_BLOCK, &[9; SECTOR]);
    }
    assert_eq!(disks.each_ref().map(|disk| disk.disk()[5 * SECTOR]), [5, 5]);
    for disk in &mut disks {
        write_register(disk, 6, 0xb0);
        write_register(disk, 7, 0x90);
    }
    assert_eq!(disks.each_ref().map(Ata::irq), [true, false]);
}

#[test]
fn reset_aborts_command() {
    let mut ata = channel(20);
    command(&mut ata, 0x20, 5, 2);
    ata.write(CONTROL, &[4]);
    assert_eq!(inb(&mut ata, 7), 0x80);
    ata.write(CONTROL, &[2]);
    assert_eq!((inb(&mut ata, 7), inb(&mut ata, 1)), (0x50, 1));
    assert_eq!(
        [2, 3, 4, 5].map(|register| inb(&mut ata, register)),
        [1, 1, 0, 0]
    );
    command(&mut ata, 0x20, 5, 2);
    assert!(!ata.irq(), "nIEN holds the interrupt back");
}

#[test]
fn restore_resumes_transfer_and_rejects_forged_state() {
    let mut ata = channel(20);
    command(&mut ata, 0x20, 5, 2);
    read_data_words(&mut ata, 100);
    let state = ata.state();
    let mut restored = Ata::restore(ata.disk().clone(), state.clone()).unwrap();
    assert_eq!(
        read_data_words(&mut restored, 156 + 256),
        read_data_words(&mut ata, 156 + 256)
    );
    let forge = |change: fn(&mut command::Block)| {
        let mut state = state.clone();
        if let Progress::In(block) = &mut state.progress {
            change(block);
        }
        Ata::restore(vec![0; 20 * SECTOR], state)
            .map(drop)
            .unwrap_err()
    };
    for error in [
        forge(|block| block.moved = SECTOR),
        forge(|block| block.left = 100),
        forge(|block| block.size = 17),
        forge(|block| block.bytes.truncate(1)),
        forge(|block| block.lba = 0),
    ] {
        assert_eq!(
            error.to_string(),
            "ATA state: field progress is out of range"
        );
    }
}
