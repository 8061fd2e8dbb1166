use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use guest_boot::greeting;
use guest_boot::kernel::KernelImage;

use super::*;
use crate::devices::{Section, StateError};
use crate::engines::HotCode;
use crate::network::Wire;
use crate::snapshot::{FileError, KeptMemory, SavedMachine};

#[test]
fn run_until_finds_text_and_reports_exit() {
    let mut machine = Machine::builder(greeting("one two one")).build().unwrap();
    machine.run_until("one").unwrap();
    machine.run_until("one").unwrap();
    assert_eq!(
        machine.run_to_end().unwrap(),
        Stop::Outcome(Outcome::DebugExit(0))
    );
    assert_eq!(machine.exit_code(), Some(0));
    assert_eq!(machine.console(), "one two one");
    let error = machine.run_until("three").unwrap_err();
    assert_eq!(
        error.to_string(),
        "the guest ended with code 0 before it printed \"three\"; its last lines:\none two one"
    );
}

#[test]
fn time_limit_stops_endless_guest() {
    let mut kernel = greeting("x");
    // Put an endless `jmp` at the entry point.
    kernel.bytes[120..122].copy_from_slice(&[0xeb, 0xfe]);
    let machine = Machine::builder(kernel).time_limit(Duration::from_millis(1));
    let error = machine.build().unwrap().run_to_end().unwrap_err();
    assert!(matches!(error.reason, Reason::TimeLimit(_)));
}

#[test]
fn build_rejects_bad_kernel_and_vcpu_count() {
    let text = KernelImage {
        name: "notes.txt".into(),
        bytes: b"no kernel".to_vec(),
    };
    let error = Machine::builder(text).build().unwrap_err();
    assert!(error.to_string().starts_with("notes.txt is"), "{error}");
    let error = Machine::builder(greeting(""))
        .processors(9)
        .build()
        .unwrap_err();
    assert_eq!(error.to_string(), "9 processors: a machine has 1 to 8");
}

#[test]
fn snapshot_resumes_in_another_machine() {
    let build = || Machine::builder(greeting("one two three")).build().unwrap();
    let mut machine = build();
    machine.run_until("two").unwrap();
    let saved = machine.save().unwrap();
    let mut twin = build();
    twin.restore(&saved).unwrap();
    assert_eq!(twin.save().unwrap().difference(&saved), None);
    assert!(twin.console().starts_with("one two"));
    twin.run_until("three").unwrap();
    machine.run_until("three").unwrap();
    let difference = twin.save().unwrap().difference(&machine.save().unwrap());
    assert_eq!(difference, None);
    assert_eq!(twin.run_to_end().unwrap(), machine.run_to_end().unwrap());
}

#[test]
fn pretranslation_preserves_digest() {
    let build = || {
        let mut machine = Machine::builder(greeting("one two three")).build().unwrap();
        machine.engine.set_translation(Some(0));
        machine
    };
    let mut machine = build();
    // Stop the guest in the middle of its loop.
    let stop = machine.engine.run_for(&mut machine.board, 20);
    assert_eq!(stop, None);
    let saved = machine.save().unwrap();
    let code = HotCode::from_bytes(&machine.hot_code().bytes()).unwrap();
    assert!(!code.is_empty());
    machine.watch_code();
    assert!(machine.recent_code().is_empty());
    let [mut prepared, mut other] = [build(), build()];
    prepared.expect_guest().unwrap();
    // As in a migration, memory arrives before the vCPU state.
    saved.memory.put(&prepared.ram).unwrap();
    let made = prepared.translate_ahead(&mut code.clone(), usize::MAX);
    assert!(made.unwrap() > 0);
    // A second call translates nothing.
    assert_eq!(
        prepared
            .translate_ahead(&mut code.clone(), usize::MAX)
            .unwrap(),
        0
    );
    let units = |machine: &Machine| machine.engine.cost().translator.units;
    for machine in [&mut prepared, &mut other] {
        machine.restore(&saved).unwrap();
    }
    let before = units(&prepared);
    for machine in [&mut prepared, &mut other] {
        machine.run_until("three").unwrap();
    }
    assert_eq!(prepared.digest().unwrap(), other.digest().unwrap());
    assert!(units(&prepared) - before < units(&other));
}

/// A network backend that records the time passed to `resume`.
struct ResumeProbe(Arc<AtomicU64>);

impl Wire for ResumeProbe {
    fn send(&mut self, _: &[u8], _: u64) {}

    fn advance(&mut self, _: u64, _: &mut VecDeque<Vec<u8>>) {}

    fn next_deadline(&self) -> Option<u64> {
        None
    }

    fn resume(&mut self, now: u64) {
        self.0.store(now, Ordering::Relaxed);
    }

    fn save(&self) -> Result<Section, StateError> {
        Ok(Section::new(1, &()))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        saved.get(1)
    }
}

#[test]
fn restore_passes_time_to_network_backend() {
    let time = Arc::new(AtomicU64::new(0));
    let build = || {
        let wire = ResumeProbe(Arc::clone(&time));
        let machine = Machine::builder(greeting("one")).network_to(wire);
        machine.build().unwrap()
    };
    let mut machine = build();
    machine.run_until("one").unwrap();
    let now = machine.board.now();
    assert!(now > 0);
    build().restore(&machine.save().unwrap()).unwrap();
    assert_eq!(time.load(Ordering::Relaxed), now);
}

#[test]
fn restore_rejects_different_configuration() {
    let saved = Machine::builder(greeting(""))
        .build()
        .unwrap()
        .save()
        .unwrap();
    let refused = |builder: MachineBuilder| {
        let mut other = builder.build().unwrap();
        other.restore(&saved).unwrap_err().to_string()
    };
    let builder = || Machine::builder(greeting(""));
    assert!(refused(builder().memory(64 << 20)).contains("different amounts of memory"));
    let text = refused(builder().processors(2));
    assert_eq!(text, "the saved machine has 1 processors, this one has 2");
    let text = refused(builder().network());
    assert!(text.contains("this one has network adapter"), "{text}");
}

#[test]
fn snapshot_file_round_trips_and_detects_corruption() {
    let build = || {
        Machine::builder(greeting("one two"))
            .memory(5 << 20)
            .build()
            .unwrap()
    };
    let mut machine = build();
    machine.run_until("one").unwrap();
    let saved = machine.save().unwrap();
    let file = saved
        .write(Vec::new(), &Section::new(7, &"options"))
        .unwrap();
    let (read, program) = SavedMachine::read(&file[..]).unwrap();
    assert_eq!(read.difference(&saved), None);
    assert_eq!(program.get::<String>(7).unwrap(), "options");
    assert_eq!(read.engine(), Some("dbt"));
    let mut twin = build();
    twin.restore(&read).unwrap();
    twin.run_until("two").unwrap();
    // Corrupt and truncate the file at offsets throughout.
    for at in (0..file.len()).step_by(file.len() / 50) {
        let mut damaged = file.clone();
        damaged[at] ^= 0x10;
        if let Ok((other, _)) = SavedMachine::read(&damaged[..]) {
            assert_eq!(
                other.difference(&saved),
                None,
                "byte {at} is between the parts"
            );
        }
        assert!(SavedMachine::read(&file[..at]).is_err());
    }
}

#[test]
fn checkpoint_allows_repeated_rollback() {
    let mut machine = Machine::builder(greeting("one two three")).build().unwrap();
    assert_eq!(machine.run_for(20), None, "in the middle of its text");
    let before = machine.save().unwrap();
    let checkpoint = machine.checkpoint().unwrap();
    for _ in 0..3 {
        machine.run_until("three").unwrap();
        machine.run_to_end().unwrap();
        machine.go_back(&checkpoint).unwrap();
        assert_eq!(machine.save().unwrap().difference(&before), None);
    }
    let later = machine.checkpoint().unwrap();
    machine.go_back(&checkpoint).unwrap();
    let error = machine.go_back(&later).unwrap_err();
    assert!(error.to_string().contains("no such checkpoint"), "{error}");
}

#[test]
fn forked_machines_share_memory_until_they_write() {
    use vm_memory::{Bytes, GuestAddress};

    let describe = || Machine::builder(greeting("one two three")).memory(16 << 20);
    let mut machine = describe().build().unwrap();
    assert_eq!(machine.run_for(20), None, "in the middle of its text");
    let point = machine.fork_point().unwrap();
    let mut children = [(); 3].map(|()| describe().fork(&point).unwrap());
    let saved = machine.save().unwrap();
    for child in &mut children {
        assert_eq!(child.save().unwrap().difference(&saved), None);
    }
    let at = GuestAddress(0x5000);
    for (value, child) in (1_u64..).zip(&mut children) {
        child.ram().write_obj(value, at).unwrap();
        child.run_to_end().unwrap();
        assert_eq!(child.console(), "one two three");
    }
    let words = children.map(|child| child.ram().read_obj::<u64>(at).unwrap());
    assert_eq!(words, [1, 2, 3]);
    assert_eq!(machine.save().unwrap().difference(&saved), None);
    let other = Machine::builder(greeting("one two three"))
        .memory(16 << 20)
        .processors(2);
    assert!(other.fork(&point).is_err());
}

#[test]
fn snapshot_engine_section_is_optional() {
    let mut machine = Machine::builder(greeting("one two")).build().unwrap();
    let mut silent = machine.save().unwrap();
    let telling = silent.clone();
    // Remove the engine's name to mimic a snapshot from an earlier release.
    silent.made_by = Default::default();
    let file = silent.write(Vec::new(), &Section::new(1, &())).unwrap();
    let (read, _) = SavedMachine::read(&file[..]).unwrap();
    assert_eq!(read.engine(), None);
    assert!(read == telling, "which engine it was makes no difference");
    machine.restore(&read).unwrap();
    machine.run_to_end().unwrap();
}

#[test]
fn incremental_snapshot_chain_restores() {
    use vm_memory::{Bytes, GuestAddress};

    let build = || {
        let builder = Machine::builder(greeting("one two three")).memory(16 << 20);
        builder.build().unwrap()
    };
    let mut machine = build();
    let program = Section::new(1, &());
    let zeroed = GuestAddress(0x90_0000);
    machine.ram().write_obj(7_u64, zeroed).unwrap();
    let mut files = Vec::new();
    let mut before = None;
    for (number, text) in (1_u64..).zip(["one", "two", "three"]) {
        machine.run_until(text).unwrap();
        let address = GuestAddress(0x40_0000 + number * 0x1234);
        machine.ram().write_obj(number, address).unwrap();
        let saved = machine.save().unwrap();
        let since = before.as_ref().map(|(saved, id)| (saved, *id));
        let (id, file) = saved.write_since(Vec::new(), &program, since).unwrap();
        files.push((id, file));
        before = Some((saved, id));
        machine.ram().write_obj(0_u64, zeroed).unwrap();
    }
    assert!(files[1].1.len() < files[0].1.len() / 2);
    let (last, _) = before.unwrap();
    let found = SavedMachine::read_chain(&files[2].1[..], |id| {
        let mut files = files.iter();
        let file = files.find(|file| file.0 == id);
        file.map(|file| &file.1[..])
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    });
    let (read, _) = found.unwrap();
    assert_eq!(read.difference(&last), None);
    assert!(
        SavedMachine::read(&files[2].1[..]).is_err(),
        "its parent is missing"
    );
    build().restore(&read).unwrap();
}

#[test]
fn advance_reports_stop_reason() {
    let mut machine = Machine::builder(greeting("one two")).build().unwrap();
    // `next: lodsb`, where the loop begins.
    let next = 0x10_0078 + 11;
    machine.processor().debug_mut().set_breakpoints(&[next]);
    for _ in 0..2 {
        let stop = Progress::Stopped(x86_dbt::debug::StopReason::Address(next));
        assert_eq!(machine.advance(1_000), stop);
    }
    machine.processor().debug_mut().set_breakpoints(&[]);
    assert_eq!(machine.advance(3), Progress::Paused);
    let ended = Progress::Ended(Stop::Outcome(Outcome::DebugExit(0)));
    assert_eq!([machine.advance(1_000), machine.advance(1)], [ended; 2]);
}

#[test]
fn read_until_consumes_output() {
    let mut machine = Machine::builder(greeting("ab12; cd34;")).build().unwrap();
    assert_eq!(machine.read_until("12").unwrap(), "ab");
    assert_eq!(machine.read_until("4;").unwrap(), "; cd3");
    assert!(machine.read_until("4;").is_err());
}

#[test]
fn restore_rejects_different_disk_contents() {
    use crate::devices::disk_image::DiskImage;
    use crate::devices::{VirtioDisk, VirtioSlot};

    let build = |byte: u8| {
        let builder = Machine::builder(greeting("one")).device(move |board, ram| {
            let disk = DiskImage::from(vec![byte; 8192]);
            board.plug(|socket| VirtioSlot::new(VirtioDisk::new(disk), ram, socket))
        });
        builder.build().unwrap()
    };
    let saved = build(7).save().unwrap();
    build(7).restore(&saved).unwrap();
    let error = build(8).restore(&saved).unwrap_err().to_string();
    assert!(
        error.starts_with("virtio disk: its image has other contents"),
        "{error}"
    );
    // Remove the disk hashes to mimic a snapshot from an earlier release.
    let mut silent = saved.clone();
    silent.origin = Default::default();
    build(8).restore(&silent).unwrap();
}

#[test]
fn error_chain_does_not_repeat_causes() {
    let saved = Machine::builder(greeting(""))
        .build()
        .unwrap()
        .save()
        .unwrap();
    let error = crate::devices::SaveError::Device {
        device: "CMOS clock".to_owned(),
        source: StateError::invalid("ram"),
    };
    let error = anyhow::Error::from(MachineStateError::from(error));
    assert_eq!(
        format!("{error:#}"),
        "CMOS clock: its state is not valid: ram"
    );
    let file = saved.write(Vec::new(), &Section::new(3, &())).unwrap();
    let (_, program) = SavedMachine::read(&file[..]).unwrap();
    let source = program.get::<()>(1).unwrap_err();
    let error = FileError::State {
        part: "board",
        source,
    };
    let text = format!("{:#}", anyhow::Error::from(error));
    assert_eq!(text.matches("version 3").count(), 1, "{text}");
}

#[test]
fn builder_honours_engine_and_time_options() {
    use crate::EngineChoice;
    use crate::engines::{Engine, IdleTime};

    let builder = || Machine::builder(greeting("one two three"));
    let chosen = |choice| builder().engine(choice).processors(2).svm();
    let mut machine = chosen(EngineChoice::Auto).build().unwrap();
    assert!(matches!(machine.engine(), Engine::Dbt(_)), "it has two");
    machine.run_until("one").unwrap();
    let file = machine.save_to(Vec::new(), &Section::new(1, &())).unwrap();
    let mut own = builder().processors(2).svm().build().unwrap();
    let (stored, _) = SavedMachine::open(&file[..]).unwrap();
    own.restore(&stored).unwrap();
    assert_eq!(own.read_until("three").unwrap(), " two ");
    let stop = machine.run(Duration::from_secs(60)).unwrap();
    assert_eq!(
        (machine.ended(), machine.exit_code()),
        (Some(stop), Some(0))
    );
    let error = chosen(EngineChoice::Kvm).build().unwrap_err().to_string();
    assert!(error.contains("does not support SVM"), "{error}");

    // Check that the board's settings also apply under the real-time idle policies.
    for time in [IdleTime::CatchUp, IdleTime::WithHost] {
        let builder = builder().time(time);
        let builder = builder.board(|config| config.ns_per_instruction = 5);
        let mut machine = builder.build().unwrap();
        machine.run_to_end().unwrap();
        assert!(machine.board().now() >= 5 * machine.cost().instructions);
    }
}

#[test]
fn running_machine_accepts_commands() {
    use crate::{BuildError, RunningError};

    let build = || -> Result<_, BuildError> { Machine::builder(greeting("one two")).build() };
    let running = Running::new(build).unwrap();
    assert_eq!(running.console(), "", "it waits");
    let saved = running.with(|machine| machine.save()).unwrap().unwrap();
    running.run();
    running
        .wait_for("one two", Duration::from_secs(60))
        .unwrap();
    let end = Ok(Stop::Outcome(Outcome::DebugExit(0)));
    assert_eq!(running.wait(), end);
    assert_eq!(running.wait(), end, "it is still known");
    let error = running.wait_for("three", Duration::from_secs(60));
    let error = error.unwrap_err().to_string();
    assert!(error.starts_with("the guest ended with code 0"), "{error}");

    running.pause().unwrap();
    let restored = running.with(move |machine| machine.restore(&saved));
    restored.unwrap().unwrap();
    assert_eq!(running.console(), "");
    running.run();
    assert_eq!(running.wait(), end);
    assert_eq!(running.console(), "one two");

    let gone = running.with(|_| panic!("as a test does"));
    assert_eq!(gone, Err::<(), _>(RunningError::Gone));
    assert_eq!(running.wait(), Err(RunningError::Gone));
    let none =
        || -> Result<Machine, BuildError> { Machine::builder(greeting("")).processors(9).build() };
    assert!(matches!(Running::new(none), Err(BuildError::Processors(9))));
}

#[test]
fn loaded_machine_uses_supplied_ram() {
    let saved = Machine::builder(greeting("one two")).memory(16 << 20);
    let mut machine = saved.build().unwrap();
    machine.run_until("one").unwrap();
    let saved = machine.save().unwrap();
    let (ram, start) = (saved.allocate_ram().unwrap(), StartState::reset());
    let mut other = Machine::loaded(ram, start).build().unwrap();
    other.restore(&saved).unwrap();
    other.run_until("two").unwrap();
}

#[test]
fn snapshot_serializes_as_flat_map() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Before {
        processors: Vec<crate::processors::SavedVcpu>,
        board: crate::devices::SavedBoard,
        memory: crate::snapshot::CopiedMemory,
        output: serde_bytes::ByteBuf,
        read: usize,
        ended: Option<Stop>,
    }

    let mut machine = Machine::builder(greeting("one two"))
        .memory(8 << 20)
        .network()
        .build()
        .unwrap();
    machine.run_until("one").unwrap();
    let saved = machine.save().unwrap();
    // Programs that serialize snapshots directly depend on this flat layout.
    let before: Before = Section::new(1, &saved).get(1).unwrap();
    let again: SavedMachine = Section::new(1, &before).get(1).unwrap();
    assert_eq!(again.difference(&saved), None);
}
