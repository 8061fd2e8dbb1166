//! A client of a replicated counter must see consistent output, regardless of when a failure
//! occurs.

use guest_boot::kernel::{ElfEntry, Guest, Loader, Ram, allocate_ram};
use guest_boot::{StartState, greeting};
use pc_board::{BoardConfig, Chipset, Section};
use vm_replay::{Backup, BackupRole, Outbox, Primary};

use super::*;
use crate::dbt::CpuModel;
use crate::snapshot::SavedMachine;

/// A primary or backup.
struct Replica {
    engine: DbtEngine,
    board: Board,
    replicated: Replicated,
    /// Bytes that the guest has written.
    written: usize,
}

/// Guest output with its stream offset, like a TCP segment.
type Segment = (usize, Vec<u8>);

impl Replica {
    fn new(ram: &Ram, start: &StartState) -> Self {
        let header = Header {
            ns_per_tick: 2,
            ..Header::default()
        };
        let replicated = Replicated::new(&header);
        let board = Board::new(BoardConfig::new(4 << 20, replicated.console()));
        let engine = DbtEngine::new(ram, start, Chipset::Acpi, CpuModel::Default).unwrap();
        Self {
            engine,
            board,
            replicated,
            written: 0,
        }
    }

    /// A guest that replies to each byte with its request count and its timing-dependent poll
    /// count.
    fn with_counting_guest() -> Self {
        let mut kernel = greeting("room for the code");
        let code = [
            0xff, 0xc1, // poll: inc ecx
            0x66, 0xba, 0xfd, 0x03, 0xec, // mov dx, 0x3fd; in al, dx
            0xa8, 0x01, 0x74, 0xf5, // test al, 1; jz poll
            0x66, 0xba, 0xf8, 0x03, 0xec, // mov dx, 0x3f8; in al, dx
            0xff, 0xc3, 0x88, 0xd8, 0xee, // inc ebx; mov al, bl; out dx, al
            0x88, 0xc8, 0xee, // mov al, cl; out dx, al
            0xeb, 0xe6, // jmp poll
        ];
        kernel.bytes[120..120 + code.len()].copy_from_slice(&code);
        let ram = allocate_ram(4 << 20).unwrap();
        let guest = Guest {
            kernel: &kernel,
            initrd: None,
            command_line: "",
            entry: ElfEntry::Auto,
            acpi: None,
        };
        let start = Loader::new(guest).load(&ram).unwrap();
        Self::new(&ram, &start)
    }

    /// Serializes a snapshot of this replica together with its sync point.
    fn copy(&mut self) -> Vec<u8> {
        let point = self.replicated.sync_point(&self.engine, &self.board);
        let saved = SavedMachine::of(&mut self.engine, &mut self.board).unwrap();
        saved.write(Vec::new(), &Section::new(1, &point)).unwrap()
    }

    fn join_from_snapshot(copy: &[u8]) -> (Self, Progress) {
        let (stored, point) = SavedMachine::open(copy).unwrap();
        let ram = stored.allocate_ram().unwrap();
        let mut other = Self::new(&ram, &StartState::reset());
        stored.put(&mut other.engine, &mut other.board).unwrap();
        let at = other.replicated.join_at(&point.get(1).unwrap());
        (other, at)
    }

    fn run(&mut self, ticks: u64) -> LogSegment {
        let ran = (self.replicated).run(&mut self.engine, &mut self.board, ticks, Duration::ZERO);
        assert_eq!(ran, RunOutcome::GoesOn);
        self.replicated
            .part(&mut self.engine, &mut self.board)
            .unwrap()
    }

    fn type_in(&mut self, bytes: &[u8]) {
        let (engine, board) = (&mut self.engine, &mut self.board);
        self.replicated.type_in(engine, board, bytes);
    }

    fn segment(&mut self, output: &Output) -> Segment {
        let before = self.written;
        self.written += output.bytes().len();
        (before, output.bytes().to_vec())
    }

    fn follow(&mut self, part: &LogSegment) -> Result<Vec<(u64, Output)>, Divergence> {
        let (engine, board) = (&mut self.engine, &mut self.board);
        self.replicated.follow(engine, board, &part.bytes, part.log)
    }
}

/// A client with one outstanding request at a time.
#[derive(Default)]
struct Client {
    received: Vec<u8>,
    asked: usize,
}

impl Client {
    /// Asserts that the stream has no gaps and that retransmitted bytes are identical.
    fn receive(&mut self, (at, bytes): Segment) {
        assert!(at <= self.received.len(), "output is lost");
        for (at, byte) in (at..).zip(bytes) {
            match self.received.get(at) {
                Some(received) => assert_eq!(*received, byte, "it is another machine"),
                None => self.received.push(byte),
            }
        }
    }

    /// The request count in each reply. Poll counts are checked only on retransmission.
    fn reply_counts(&self) -> Vec<u8> {
        self.received.chunks(2).map(|answer| answer[0]).collect()
    }

    fn wants_to_ask(&mut self) -> bool {
        let is_answered = self.received.len() >= 2 * self.asked;
        self.asked += usize::from(is_answered);
        is_answered
    }
}

/// Instructions per log segment, and the maximum number of segments before the failure.
const PART: u64 = 3_000;
const PARTS: usize = 14;

/// The replica that continues after the failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Survivor {
    /// The primary fails, and the backup takes over.
    Second,
    /// The link fails, and the arbiter selects the primary.
    First,
}

/// Runs a client session in which the replicas lose contact after `parts` log segments, and returns
/// the replies that the client received. The last `unheard` segments never reach the backup.
fn session(parts: usize, unheard: usize, survivor: Survivor) -> Vec<u8> {
    let mut client = Client::default();
    let mut first = Replica::with_counting_guest();
    first.run(PART);
    let (mut second, at) = Replica::join_from_snapshot(&first.copy());
    let (mut primary, mut sent) = (Primary::new(u64::MAX), Outbox::default());
    let (mut backup, mut kept) = (Backup::joining(at), Outbox::default());
    backup.paired();
    for number in 0..parts {
        if client.wants_to_ask() {
            first.type_in(b"?");
        }
        let part = first.run(PART);
        primary.sent(part.log.pos);
        for output in &part.outputs {
            sent.put(part.log.events, first.segment(output));
        }
        if number + unheard < parts {
            primary.acknowledged(backup.received(part.log).unwrap());
            for (events, output) in second.follow(&part).unwrap() {
                kept.put(events, second.segment(&output));
            }
            backup.left(sent.left());
            kept.forget(&backup);
            let _ = backup.ran(part.log);
        }
        while let Some(output) = sent.take(&primary) {
            client.receive(output);
        }
    }
    assert!(backup.silence() && primary.silence());
    backup.decided(survivor == Survivor::Second);
    primary.decided(survivor == Survivor::First);
    let (mut survivor, mut waiting) = match survivor {
        Survivor::Second => {
            assert_eq!(backup.role(), BackupRole::Live);
            assert_eq!(
                sent.take(&primary),
                None,
                "the first gives out nothing more"
            );
            second
                .replicated
                .take_over(&mut second.engine, &second.board);
            (second, kept)
        }
        Survivor::First => (first, sent),
    };
    while let Some(output) = waiting.take(&Primary::alone()) {
        client.receive(output);
    }
    // The client retries, because its last request may have been lost.
    client.asked = client.received.len().div_ceil(2);
    while client.received.len() < 2 * ANSWERS {
        if client.wants_to_ask() {
            survivor.type_in(b"?");
        }
        for output in survivor.run(PART).outputs {
            client.receive(survivor.segment(&output));
        }
    }
    client.reply_counts()
}

/// The number of replies that the client waits for in each session.
const ANSWERS: usize = 30;

fn assert_consistent_output(survivor: Survivor) {
    let expected: Vec<_> = (1..=30).collect();
    for parts in 0..=PARTS {
        for unheard in 0..=parts.min(2) {
            let answers = session(parts, unheard, survivor);
            assert_eq!(answers[..30], expected, "{parts} parts, {unheard} unheard");
        }
    }
}

#[test]
fn output_is_consistent_after_failover() {
    assert_consistent_output(Survivor::Second);
}

#[test]
fn output_is_consistent_after_network_partition() {
    assert_consistent_output(Survivor::First);
}

#[test]
fn divergence_names_changed_register() {
    let mut first = Replica::with_counting_guest();
    first.run(PART);
    let (mut second, _) = Replica::join_from_snapshot(&first.copy());
    // Flip a bit in the backup's RBP, a register that the guest never reads.
    let processor = second.engine.processor();
    let mut state = processor.state();
    state.registers.gpr[5] ^= 1;
    processor.set_state(&state);
    let found = loop {
        let part = first.run(100 * PART);
        match second.follow(&part) {
            Ok(given) => assert_eq!(given, []),
            Err(divergence) => break divergence,
        }
    };
    let Divergence::State { at, check, parts } = &found else {
        panic!("{found}");
    };
    assert!(at.ns < 1_000_000_000, "{at}");
    let names = first.replicated.differences(*check, parts);
    assert_eq!(names, ["RBP of processor 0"]);
}

#[test]
fn backup_rejects_corrupt_or_missing_segment() {
    let mut first = Replica::with_counting_guest();
    first.run(PART);
    let (mut second, _) = Replica::join_from_snapshot(&first.copy());
    first.type_in(b"?");
    let mut part = first.run(PART);
    let Some(last) = part.bytes.last_mut() else {
        panic!("a question is in the log");
    };
    *last ^= 1;
    let found = second.follow(&part);
    let Err(Divergence::Log(Ending::Damaged(_))) = found else {
        panic!("{found:?}");
    };
    // A missing segment is detected too.
    let (mut third, _) = Replica::join_from_snapshot(&first.copy());
    first.type_in(b"?");
    first.run(PART);
    first.type_in(b"?");
    let found = third.follow(&first.run(PART));
    assert!(matches!(found, Err(Divergence::Log(_))), "{found:?}");
}

#[test]
fn backup_detects_output_divergence() {
    let mut first = Replica::with_counting_guest();
    first.run(PART);
    let (mut second, _) = Replica::join_from_snapshot(&first.copy());
    let processor = second.engine.processor();
    let mut state = processor.state();
    state.registers.gpr[3] += 1;
    processor.set_state(&state);
    first.type_in(b"?");
    let part = first.run(PART);
    let expected = part.log.pos;
    assert_eq!(part.outputs.len(), 1);
    assert_eq!(second.follow(&part), Err(Divergence::Output(expected)));
}
