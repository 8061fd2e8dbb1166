//! The destination of a migration.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use linux_guests::output::say;
use live_migration::linux::{Channel, DestinationVmm, End, GuestRam, Receiver, Security};
use live_migration::{Accepts, Config, Layout, Section};
use machine::engines::{Engine, HotCode, Pretranslator};
use parking_lot::{Mutex, MutexGuard};

use crate::engine::EngineArg;
use crate::guest::Guest;
use crate::line::{Faults, Line};
use crate::network::{HostLink, Network};
use crate::shape::{GuestConfig, difference};
use crate::sides::{
    ADAPTER, BETWEEN, CAME, HOT_CODE, LISTENS, NO_PAGES, RECENT_CODE, RUNS, ReceiveReport, Running,
    now,
};
use crate::storage::Drives;

struct DestinationSide {
    guest: Guest,
    drives: Drives,
    cable: Option<HostLink>,
    line: Line,
    came: Mutex<ReceiveReport>,
    /// Whether the incoming guest's code is translated in advance.
    prepares: AtomicBool,
    /// `None` with KVM, which translates no code.
    pretranslator: Option<Arc<Pretranslator<Engine>>>,
}

impl DestinationSide {
    fn report(&self) -> MutexGuard<'_, ReceiveReport> {
        self.came.lock()
    }

    /// Announces the guest on the network, so that its frames are sent to this host. This takes a
    /// while, so it starts before the devices are loaded.
    fn connect(&self, state: &[Section]) -> Result<()> {
        let Some(cable) = &self.cable else {
            return Ok(());
        };
        let adapter = state.iter().find(|section| section.name == ADAPTER);
        if adapter.is_none_or(|adapter| adapter.bytes != cable.address()) {
            bail!("its adapter has another address: both ends need the same --mac");
        }
        cable.announce();
        Ok(())
    }
}

impl DestinationVmm for DestinationSide {
    fn refused_layout(&self, source: &Layout, own: &Layout) {
        say(format_args!(
            "migrate: refused a guest: {}",
            difference(source, own)
        ));
    }

    fn prepare(&self, ahead: Vec<Section>) {
        let code = |name| {
            let section = ahead.iter().find(|section| section.name == name);
            let code = section.and_then(|section| HotCode::from_bytes(&section.bytes).ok());
            code.unwrap_or_default()
        };
        let (recent, hot) = (code(RECENT_CODE), code(HOT_CODE));
        let Some(pretranslator) = self.pretranslator.clone() else {
            return;
        };
        // Translate in advance only once, and only if there is hot code. A source on KVM sends
        // none.
        if !hot.is_empty() && !self.prepares.swap(true, Ordering::Relaxed) {
            // Translate the recent code right here, because the source keeps the guest running
            // until this call returns. The rest is translated in the background.
            if pretranslator.translate_recent(&recent) {
                thread::spawn(move || pretranslator.translate_all(&recent, &hot));
            }
        }
    }

    fn load(&self, state: Vec<Section>) -> bool {
        if let Some(pretranslator) = &self.pretranslator {
            pretranslator.stop();
        }
        self.report().whole = now();
        let is_ready = self.drives.virtio.are_in_use();
        let is_ready = is_ready.map_err(anyhow::Error::from);
        let loaded = is_ready.and_then(|()| self.connect(&state)).and_then(|()| {
            let machine = state.into_iter().find(|section| section.name == "machine");
            let machine = machine.context("the received state contains no machine")?;
            Ok(self.guest.load(machine.bytes)?)
        });
        self.report().loaded = now();
        report_if_cannot_run(&loaded)
    }

    fn arrived(&self, arrivals: Vec<u8>) {
        if let Some(cable) = &self.cable {
            cable.inject_arrivals(&arrivals);
        }
    }

    fn take_over(&self) -> bool {
        let taken = self.drives.virtio.take().map_err(anyhow::Error::from);
        if taken.is_err() {
            self.drives.virtio.close();
        }
        self.line.inject_hand_over_faults();
        report_if_cannot_run(&taken)
    }

    fn run(&self) {
        self.report().runs = now();
        say(RUNS);
        self.guest.run();
    }

    fn waits_for(&self, _: u64) {
        self.report().waits.push(now());
    }
}

/// Checks whether the guest can run here, and prints the reason if it cannot.
fn report_if_cannot_run(result: &Result<()>) -> bool {
    if let Err(error) = result {
        say(format_args!(
            "migrate: the guest cannot run here: {error:#}"
        ));
    }
    result.is_ok()
}

/// Receives a guest, then runs it until it ends, or migrates it onward to `on_to`.
pub(crate) fn receive(
    listen: &str,
    engine: EngineArg,
    (shape, network): (&GuestConfig, &Network),
    faults: Faults,
    on_to: Option<(&str, Config)>,
) -> Result<()> {
    let security = Security::from_env()?;
    let port = security.listen(listen);
    let port = port.with_context(|| format!("cannot listen at {listen}"))?;
    let drives = Drives::of_another(&shape.storage)?;
    let cable = HostLink::open(network)?;
    let guest = Guest::empty(engine, shape, (&drives, cable.as_ref()))?;
    let ram = GuestRam::new(guest.ram()).context(NO_PAGES)?;
    let machine = shape.fingerprint(&drives, cable.is_some());
    say(format_args!("{LISTENS}{}", port.local_addr()?));
    let bandwidth = faults.bandwidth;
    let line = Line::new(faults);
    let there = DestinationSide {
        guest: guest.clone(),
        drives: drives.clone(),
        cable: cable.clone(),
        line: line.clone(),
        came: Mutex::default(),
        prepares: AtomicBool::new(false),
        pretranslator: (engine == EngineArg::Dbt).then(|| Arc::new(guest.pretranslator())),
    };
    let mut accepts = Accepts::new(ram.layout(machine));
    accepts.state_max += drives.memory_max();
    let receiver = Receiver::new(accepts, &ram, there);
    let connect = move || line.receiving_channel(port.accept()?);
    loop {
        match receiver.run(&connect) {
            Ok(End::Finished(Ok(()))) => break,
            Ok(End::Finished(Err(failure))) => {
                repeat_rejection_to_source(receiver, connect);
                bail!("the guest has not arrived: {failure}");
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                say(format_args!("migrate: rejected a connection: {error}"));
            }
            // The migration can continue over another connection.
            _ => {}
        }
    }
    let came = serde_json::to_string(&*receiver.vmm().report())?;
    say(format_args!("{CAME}{came}"));
    // Keep accepting connections, because the source reconnects if the link was cut before it
    // received our answer.
    thread::spawn(move || {
        loop {
            if receiver.run(&connect).is_err() {
                thread::sleep(BETWEEN);
            }
        }
    });
    let Some((to, config)) = on_to else {
        guest.wait();
        return guest.check_devices();
    };
    let running = Running {
        guest,
        drives,
        cable,
        ram,
        machine,
        security,
    };
    let faults = Faults {
        bandwidth,
        ..Faults::default()
    };
    running.send(to, config, faults)
}

/// Keeps answering for a while: if the link was cut before the source received the rejection, it
/// keeps its guest paused and asks again.
fn repeat_rejection_to_source(
    receiver: Receiver<DestinationSide>,
    connect: impl Fn() -> io::Result<Channel> + Send + 'static,
) {
    let (heard, has_heard) = mpsc::channel();
    thread::spawn(move || {
        while !matches!(receiver.run(&connect), Ok(End::Finished(_))) {}
        let _ = heard.send(());
    });
    let _ = has_heard.recv_timeout(RECONNECT_TIMEOUT);
}

/// A source whose connection was cut reconnects within this time.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
