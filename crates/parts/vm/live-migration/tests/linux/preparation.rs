//! Tests that the guest keeps running at the source until the destination has prepared.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use live_migration::linux::{Channel, DestinationVmm, End, GuestRam, Receiver, Sender, SourceVmm};
use live_migration::{Accepts, Config, PageSet, Round, Section};

use super::guest;

struct SourceSide {
    has_prepared: Arc<AtomicBool>,
    /// Receives an event for each round.
    copied: mpsc::Sender<()>,
    rounds: u32,
}

impl SourceVmm for SourceSide {
    fn track_dirty(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn read_dirty(&mut self) -> io::Result<PageSet> {
        Ok(PageSet::new(guest::PAGES))
    }

    fn ahead(&mut self) -> Vec<Section> {
        guest::hint()
    }

    fn pause(&mut self) -> io::Result<Vec<Section>> {
        assert!(
            self.has_prepared.load(Ordering::Acquire),
            "paused too early"
        );
        Ok(Vec::new())
    }

    fn resume(&mut self) {}

    fn report(&mut self, _: Round) {
        self.rounds += 1;
        let _ = self.copied.send(());
    }
}

struct DestinationSide {
    has_prepared: Arc<AtomicBool>,
    copied: Mutex<mpsc::Receiver<()>>,
}

impl DestinationVmm for DestinationSide {
    /// Blocks until the source has completed a pre-copy round.
    fn prepare(&self, _: Vec<Section>) {
        self.copied.lock().unwrap().recv().unwrap();
        self.has_prepared.store(true, Ordering::Release);
    }

    fn load(&self, _: Vec<Section>) -> bool {
        true
    }

    fn run(&self) {}
}

#[test]
fn source_pauses_guest_only_after_destination_has_prepared() {
    let (here, there) = (guest::memory(), guest::memory());
    let (ram, target) = (
        GuestRam::new(&here).unwrap(),
        GuestRam::new(&there).unwrap(),
    );
    let has_prepared = Arc::<AtomicBool>::default();
    let (copied, is_copied) = mpsc::channel();
    let place = DestinationSide {
        has_prepared: Arc::clone(&has_prepared),
        copied: Mutex::new(is_copied),
    };
    let receiver = Receiver::new(Accepts::new(ram.layout(7)), &target, place);
    let source = SourceSide {
        has_prepared,
        copied,
        rounds: 0,
    };
    let sender = Sender::new(Config::PRE_COPY, ram, source, 7, 1).unwrap();
    // A timeout that never expires keeps the test independent of timing.
    let mut sender = sender.with_preparation(Duration::from_secs(3600));
    let (near, far) = UnixStream::pair().unwrap();
    std::thread::scope(|scope| {
        let mut far = Some(far);
        scope.spawn(move || receiver.run(|| Channel::unix(far.take().unwrap())).unwrap());
        let end = sender.run(vec![Channel::unix(near).unwrap()]);
        assert_eq!(end, End::Finished(Ok(())));
    });
    // Rounds: all pages, pages dirtied during the preparation, and the final stop-and-copy.
    assert_eq!(sender.into_vmm().rounds, 3);
}
