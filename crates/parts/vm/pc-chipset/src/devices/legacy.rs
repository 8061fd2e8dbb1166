//! Connects the legacy devices of `pc-devices` to their ports and IRQ lines.

use pc_devices::{
    AcpiPm, AcpiPmState, BootTimer, DebugConsole, DebugExit, FwCfg, FwCfgState, I8042, I8042State,
    I8254, I8254State, Mc146818, Mc146818State, ResetControl, SystemControlA, TestDevice,
};

use crate::board::{Claimed, Claims, Context, Device, Outcome, Place, Saved};
use crate::layout::{ACPI_PM, S5_SLEEP_TYPE, SCI};
use crate::section::{Section, StateError};

/// Implements port I/O for a device whose writes may stop the VM.
macro_rules! port_methods {
    ($name:literal) => {
        port_methods!($name, |_| None::<Outcome>);
    };
    ($name:literal, $outcome:expr) => {
        fn name(&self) -> &str {
            $name
        }

        fn read(&mut self, at: Place, data: &mut [u8], _: &mut Context<'_>) {
            self.read(at.port(), data);
        }

        fn write(&mut self, at: Place, data: &[u8], board: &mut Context<'_>) {
            self.write(at.port(), data);
            let outcome: fn(&mut Self) -> Option<Outcome> = $outcome;
            if let Some(outcome) = outcome(self) {
                board.end(outcome);
            }
        }

        fn saved(&mut self) -> Option<&mut dyn Saved> {
            Some(self)
        }
    };
}

/// Implements the timer methods.
macro_rules! timer_methods {
    () => {
        fn advance(&mut self, board: &mut Context<'_>) {
            self.advance(board.now());
        }

        fn next_deadline(&self) -> Option<u64> {
            self.next_deadline()
        }
    };
}

/// Implements `Claimed` with the given address ranges.
macro_rules! impl_claimed {
    ($($device:ty: $claims:expr;)*) => {
        $(impl Claimed for $device {
            fn claims(&mut self) -> Claims {
                $claims
            }
        })*
    };
}

/// Implements `Saved` by serializing either the given state type or the device itself.
macro_rules! saved {
    ($($device:ty $(= $state:ty)?;)*) => {
        $(impl Saved for $device {
            fn save(&mut self) -> Result<Section, StateError> {
                Ok(Section::new(1, saved!(save self $($state)?)))
            }

            fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
                saved!(restore self saved $($state)?);
                Ok(())
            }

            fn is_self_contained(&self) -> bool {
                true
            }
        })*
    };
    (save $self:ident) => { &*$self };
    (save $self:ident $state:ty) => { &$self.state() };
    (restore $self:ident $saved:ident) => { *$self = $saved.get(1)? };
    (restore $self:ident $saved:ident $state:ty) => {
        let state: $state = $saved.get(1)?;
        *$self = Self::try_from(state).map_err(StateError::invalid)?
    };
}

impl_claimed! {
    I8254: Claims::ports(Self::PORTS);
    Mc146818: Claims::ports(Self::PORTS);
    I8042: Claims::ports(Self::PORTS);
    AcpiPm: Claims::ports(&[(ACPI_PM, Self::LENGTH)]);
    SystemControlA: Claims::ports(Self::PORTS);
    ResetControl: Claims::ports(Self::PORTS);
    DebugExit: Claims::ports(Self::PORTS);
    BootTimer: Claims::ports(Self::PORTS);
    DebugConsole: Claims::ports(Self::PORTS);
    FwCfg: Claims::ports(Self::PORTS);
    TestDevice: Claims::ports(Self::PORTS).and_memory(Self::MEMORY, Self::MEMORY_LENGTH);
}

saved! {
    I8254 = I8254State;
    Mc146818 = Mc146818State;
    I8042 = I8042State;
    AcpiPm = AcpiPmState;
    SystemControlA;
    ResetControl;
    DebugExit;
    BootTimer;
    DebugConsole;
    TestDevice;
}

impl Device for I8254 {
    port_methods!("8254");
    timer_methods!();

    fn lines(&self) -> u32 {
        self.irq().into()
    }
}

impl Device for Mc146818 {
    port_methods!("CMOS clock");
    timer_methods!();

    fn lines(&self) -> u32 {
        u32::from(self.irq()) << 8
    }
}

impl Device for I8042 {
    port_methods!("i8042", |device| device
        .take_reset()
        .then_some(Outcome::Reset));
    timer_methods!();

    fn lines(&self) -> u32 {
        u32::from(self.keyboard_irq()) << 1 | u32::from(self.mouse_irq()) << 12
    }
}

impl Device for AcpiPm {
    port_methods!("ACPI PM", |device| device.take_sleep().map(|sleep| {
        match sleep {
            S5_SLEEP_TYPE => Outcome::PowerOff,
            other => Outcome::Sleep(other),
        }
    }));
    timer_methods!();

    fn lines(&self) -> u32 {
        u32::from(self.sci()) << SCI
    }
}

impl Device for SystemControlA {
    port_methods!("port 0x92", |device| device
        .take_reset()
        .then_some(Outcome::Reset));
}

impl Device for ResetControl {
    port_methods!("port 0xcf9", |device| device
        .take_reset()
        .then_some(Outcome::Reset));
}

impl Device for DebugExit {
    port_methods!("debug exit", |device| device.code().map(Outcome::DebugExit));
}

impl Device for BootTimer {
    port_methods!("boot timer");

    fn advance(&mut self, board: &mut Context<'_>) {
        self.advance(board.now());
    }
}

impl Device for DebugConsole {
    port_methods!("debug console");
}

impl Device for FwCfg {
    port_methods!("fw_cfg");
}

impl Saved for FwCfg {
    fn save(&mut self) -> Result<Section, StateError> {
        Ok(Section::new(1, &self.state()))
    }

    /// Files are not saved; they come from the board's configuration.
    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        let state: FwCfgState = saved.get(1)?;
        self.restore(state);
        Ok(())
    }

    fn is_self_contained(&self) -> bool {
        true
    }
}

/// Handles MMIO as well as ports.
impl Device for TestDevice {
    fn name(&self) -> &'static str {
        "test device"
    }

    fn read(&mut self, at: Place, data: &mut [u8], _: &mut Context<'_>) {
        match at {
            Place::Memory(address) => self.read_memory(address - Self::MEMORY, data),
            _ => self.read(at.port(), data),
        }
    }

    fn write(&mut self, at: Place, data: &[u8], _: &mut Context<'_>) {
        match at {
            Place::Memory(address) => self.write_memory(address - Self::MEMORY, data),
            _ => self.write(at.port(), data),
        }
    }

    fn lines(&self) -> u32 {
        self.lines()
    }

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }
}
