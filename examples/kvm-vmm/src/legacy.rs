//! The serial port, the real-time clock, and the ACPI registers through which Linux powers off.

use std::convert::Infallible;
use std::io::{Stdout, stdout};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Instant, UNIX_EPOCH};

use anyhow::{Result, anyhow};
use guest_boot::layout::{ACPI_PM, COM1, S5_SLEEP_TYPE};
use kvm_host::SplitIrqchip;
use pc_devices::{AcpiPm, Mc146818, TimerWidth};
use vm_device::DevicePio;
use vm_device::bus::{PioAddress, PioRange};
use vm_device::device_manager::{IoManager, PioManager};
use vm_superio::serial::NoEvents;
use vm_superio::{Serial, Trigger};

const RTC: u16 = 0x70;
const COM1_IRQ: u8 = 4;

pub(crate) struct LegacyDevices(Mutex<State>, Instant);

struct State {
    serial: Serial<SerialIrq, NoEvents, Stdout>,
    rtc: Mc146818,
    pm: AcpiPm,
    is_powered_off: bool,
    error: Option<anyhow::Error>,
}

impl LegacyDevices {
    pub(crate) fn register(bus: &mut IoManager, irqchip: &SplitIrqchip) -> Result<Arc<Self>> {
        let state = State {
            serial: Serial::new(SerialIrq(irqchip.clone()), stdout()),
            rtc: Mc146818::new(UNIX_EPOCH.elapsed()?.as_secs().try_into()?),
            pm: AcpiPm::new(ACPI_PM, TimerWidth::Bits32),
            is_powered_off: false,
            error: None,
        };
        let devices = Arc::new(Self(Mutex::new(state), Instant::now()));
        for (base, length) in [(COM1, 8), (RTC, 2), (ACPI_PM, AcpiPm::LENGTH)] {
            bus.register_pio(PioRange::new(PioAddress(base), length)?, devices.clone())?;
        }
        Ok(devices)
    }

    pub(crate) fn is_powered_off(&self) -> bool {
        self.lock().is_powered_off
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.lock().error.take().map_or(Ok(()), Err)
    }

    pub(crate) fn type_line(&self, line: &str) -> Result<usize> {
        Ok(self
            .lock()
            .serial
            .enqueue_raw_bytes(format!("{line}\n").as_bytes())?)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.lock().expect("a device panicked");
        let now = self.1.elapsed().as_nanos().try_into().unwrap_or(u64::MAX);
        state.rtc.advance(now);
        state.pm.advance(now);
        state
    }
}

impl DevicePio for LegacyDevices {
    fn pio_read(&self, PioAddress(base): PioAddress, offset: u16, data: &mut [u8]) {
        let mut state = self.lock();
        match base {
            COM1 => data[0] = state.serial.read(offset.to_le_bytes()[0]),
            RTC => state.rtc.read(base + offset, data),
            _ => state.pm.read(base + offset, data),
        }
    }

    fn pio_write(&self, PioAddress(base): PioAddress, offset: u16, data: &[u8]) {
        let mut state = self.lock();
        match base {
            COM1 => {
                if let Err(error) = state.serial.write(offset.to_le_bytes()[0], data[0]) {
                    state.error = Some(anyhow!("cannot write to standard output: {error}"));
                }
            }
            RTC => state.rtc.write(base + offset, data),
            _ => state.pm.write(base + offset, data),
        }
        state.is_powered_off |= state.pm.take_sleep() == Some(S5_SLEEP_TYPE);
    }
}

struct SerialIrq(SplitIrqchip);

impl Trigger for SerialIrq {
    type E = Infallible;

    fn trigger(&self) -> Result<(), Infallible> {
        self.0.set_irq_line(COM1_IRQ, true);
        self.0.set_irq_line(COM1_IRQ, false);
        Ok(())
    }
}
