//! PCI functions by bus, device and function number.

use std::collections::BTreeMap;
use std::fmt;

/// A function's configuration space as the bus sees it. Offsets are 0 to 255, or up to 4,095
/// through an [`Ecam`](crate::Ecam).
pub trait Function {
    /// Reads at `offset`.
    fn read_config(&mut self, offset: u16, data: &mut [u8]);
    /// Writes at `offset`.
    fn write_config(&mut self, offset: u16, data: &[u8]);

    /// Reads the configuration space of one of this function's virtual functions. `own` is the
    /// address of this function, `wanted` that of the virtual one; returns `false` if there is none
    /// at `wanted`.
    fn read_virtual(&mut self, own: Bdf, wanted: Bdf, offset: u16, data: &mut [u8]) -> bool {
        let _ = (own, wanted, offset, data);
        false
    }

    /// Like [`read_virtual`](Self::read_virtual), but writes.
    fn write_virtual(&mut self, own: Bdf, wanted: Bdf, offset: u16, data: &[u8]) -> bool {
        let _ = (own, wanted, offset, data);
        false
    }
}

/// Bus, device and function number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Bdf(u16);

impl Bdf {
    /// Combines the numbers; `None` if `device` is above 31 or `function` above 7.
    #[must_use]
    pub fn new(bus: u8, device: u8, function: u8) -> Option<Self> {
        let fits = device < 32 && function < 8;
        fits.then(|| Self(u16::from(bus) << 8 | u16::from(device) << 3 | u16::from(function)))
    }

    /// The requester id: bus in bits 15:8, device in 7:3, function in 2:0.
    #[must_use]
    pub fn requester_id(self) -> u16 {
        self.0
    }

    /// Creates the address from a requester ID.
    #[must_use]
    pub const fn from_requester_id(id: u16) -> Self {
        Self(id)
    }
}

/// As `lspci` prints it: `00:1f.2`.
impl fmt::Display for Bdf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(id) = self;
        write!(f, "{:02x}:{:02x}.{}", id >> 8, id >> 3 & 31, id & 7)
    }
}

/// There is already a function at this address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is already a function at {bdf}")]
pub struct Occupied {
    /// The occupied bus, device and function number.
    pub bdf: Bdf,
}

/// The PCI functions of a machine.
#[derive(Clone, Debug)]
pub struct Bus<F> {
    functions: BTreeMap<Bdf, F>,
}

impl<F> Default for Bus<F> {
    fn default() -> Self {
        Self {
            functions: BTreeMap::new(),
        }
    }
}

impl<F> Bus<F> {
    /// Adds a function at `bdf`.
    ///
    /// # Errors
    ///
    /// If there is already a function at `bdf`.
    pub fn insert(&mut self, bdf: Bdf, function: F) -> Result<(), Occupied> {
        if self.functions.contains_key(&bdf) {
            return Err(Occupied { bdf });
        }
        self.functions.insert(bdf, function);
        Ok(())
    }

    /// The function at `bdf`.
    #[must_use]
    pub fn function(&self, bdf: Bdf) -> Option<&F> {
        self.functions.get(&bdf)
    }

    /// Like [`function`](Self::function), but mutable.
    pub fn function_mut(&mut self, bdf: Bdf) -> Option<&mut F> {
        self.functions.get_mut(&bdf)
    }

    /// All functions in order of their numbers.
    pub fn iter(&self) -> impl Iterator<Item = (Bdf, &F)> {
        self.functions
            .iter()
            .map(|(&bdf, function)| (bdf, function))
    }
}

impl<F: Function> Bus<F> {
    /// Reads configuration space. If there is no function, all bits read as ones (PCI 3.0, 6.1).
    pub fn read(&mut self, bdf: Bdf, offset: u16, data: &mut [u8]) {
        match self.functions.get_mut(&bdf) {
            Some(function) => function.read_config(offset, data),
            None => {
                let mut functions = self.functions.iter_mut();
                if !functions.any(|(&own, function)| function.read_virtual(own, bdf, offset, data))
                {
                    data.fill(0xff);
                }
            }
        }
    }

    /// Writes configuration space. If there is no function, the write is ignored.
    pub fn write(&mut self, bdf: Bdf, offset: u16, data: &[u8]) {
        match self.functions.get_mut(&bdf) {
            Some(function) => function.write_config(offset, data),
            None => {
                let mut functions = self.functions.iter_mut();
                functions.any(|(&own, function)| function.write_virtual(own, bdf, offset, data));
            }
        }
    }
}
